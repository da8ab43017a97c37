// Saving the results of a search as JSON lines, in the format of `cute export`.

import { count, plural } from "../format.js";
import { Failure, say } from "../parts.js";
import { storedName } from "../topics.js";
import { html, useEffect, useRef, useState } from "../vendor/preact.js";

const RECORDS_MAX = 100_000;
const BYTES_MAX = 64 << 20;

/**
 * `pages(signal)` yields lists of records, the newest first unless `isAscending`. The file always has the oldest
 * first, because `cute import` appends in the file's order. `name` is that of the file, without its extension.
 * With `isPartial`, the pages are those of a live list that has dropped or skipped records.
 */
export function Download({ name, pages, isAscending = false, isPartial = false }) {
  const [state, setState] = useState({});
  const running = useRef();
  useEffect(() => () => running.current?.abort(), []);
  const start = async () => {
    const { signal } = (running.current = new AbortController());
    setState({ total: 0 });
    try {
      const onProgress = (total) => signal.aborted || setState({ total });
      const { file, total, isCut } = await collect(pages(signal), isAscending, onProgress);
      if (signal.aborted) return;
      save(file, `${name.slice(0, 200)}.jsonl`);
      if (!isCut && !isPartial) say(`Downloaded ${plural(total, "record")}.`);
      setState({ cutAt: isCut && total, listed: isPartial && total, keptEnd: isAscending ? "oldest" : "newest" });
    } catch (problem) {
      if (!signal.aborted) setState({ problem: { title: "Nothing was downloaded", detail: problem.message } });
    }
  };
  const cancel = () => {
    running.current.abort();
    setState({});
  };
  return html`<div class="download">
    ${state.total === undefined
      ? html`<button type="button" class="quiet" onClick=${start}>Download as JSON lines</button>`
      : html`<small>${plural(state.total, "record")} fetched …</small>
          <button type="button" class="quiet" onClick=${cancel}>Cancel</button>`}
    ${state.cutAt &&
    html`<p role="alert">
      The file has only the ${state.keptEnd} ${count(state.cutAt)} records. For more, use <code>cute export</code>.
    </p>`}
    ${state.listed &&
    html`<p role="alert">
      The file has only the ${count(state.listed)} records that are listed. To download all, stop following.
    </p>`}
    <${Failure} problem=${state.problem} />
  </div>`;
}

async function collect(pages, isAscending, onProgress) {
  const parts = [];
  let [total, bytes, isCut] = [0, 0, false];
  for await (const records of pages) {
    const taken = records.slice(0, bytes < BYTES_MAX ? RECORDS_MAX - total : 0);
    if (!isAscending) taken.reverse();
    parts.push(new Blob(taken.map(lineOf)));
    bytes += parts.at(-1).size;
    onProgress((total += taken.length));
    isCut = taken.length < records.length;
    if (isCut) break;
  }
  if (!isAscending) parts.reverse();
  return { file: new Blob(parts, { type: "application/x-ndjson" }), total, isCut };
}

/** `event` and `id` describe the response, not the record. */
function lineOf({ event, id, ...record }) {
  const stream = record.stream && storedName(record.stream);
  return `${JSON.stringify({ ...record, stream })}\n`;
}

function save(file, name) {
  const href = URL.createObjectURL(file);
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}
