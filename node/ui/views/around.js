// The lines before and after one line in its partition, perhaps only those that share a field's value.

import { Problem, get } from "../api.js";
import { count } from "../format.js";
import { isScalar, lineOf, nameOf, termOf } from "../lines.js";
import { Failure } from "../parts.js";
import { pathOf } from "../reading.js";
import { go, link } from "../router.js";
import { html, useEffect, useState } from "../vendor/preact.js";
import { LineList } from "./line.js";

const LINES = 15;
const LINES_MAX = 1_000;
const PAGES = 40; // Scanned in each direction.
const PAGE_BYTES = 4 << 20;

/** `asked` has `around`, an offset; `same`, the name of a field; and `before` and `after`, numbers of lines. */
export function Around({ stream, asked, indexes, pattern, actions }) {
  const [state, setState] = useState({});
  const { around, same } = asked;
  const sizeOf = (side) => Math.min(Math.max(1, parseInt(asked[side]) || LINES), LINES_MAX);
  useEffect(() => {
    const stop = new AbortController();
    const load = async ({ signal }) => {
      const [center] = (await get(`${pathOf(stream)}/records?offset=${encodeURIComponent(around)}&limit=1`, { signal })).records;
      if (center?.offset !== Number(around)) throw unknown(`${stream.name} has no record at offset ${around}.`);
      const fields = lineOf(center).fields.filter((field) => isScalar(field.value));
      const shared = fields.find((field) => nameOf(field, indexes) === same);
      if (same && !shared) throw unknown(`The line at offset ${around} has no field ${same}.`);
      const filter = same ? { where: termOf(same, [shared.value]) } : {};
      const [before, after] = await Promise.all([
        side(stream, { ...filter, order: "desc", offset: center.offset }, sizeOf("before"), signal),
        side(stream, { ...filter, offset: center.offset + 1 }, sizeOf("after"), signal),
      ]);
      return { records: [...before.records.reverse(), center, ...after.records], fields, before, after };
    };
    load(stop).then(setState, (problem) => stop.signal.aborted || setState({ problem }));
    return () => stop.abort();
  }, [around, same, asked.before, asked.after]);
  const path = ["streams", stream.name];
  const more = (side, text, edge) => {
    if (!state[side]) return null;
    const size = sizeOf(side);
    if (state[side].isEnd) return html`<p class="hint">This is the ${edge} of the stream.</p>`;
    if (state[side].records.length < size || size === LINES_MAX) return html`<p class="hint">The search stopped here.</p>`;
    return html`<p><a class="button" href=${link(path, { ...asked, [side]: 4 * size })}>${text}</a></p>`;
  };
  return html`<div class="finder around">
      <a class="button" href=${link(path, { ...asked, around: null, same: null, before: null, after: null })}>Back to the results</a>
      <select aria-label="Which lines" value=${same ?? ""} onChange=${(event) => go(path, { ...asked, same: event.target.value })}>
        <option value="">All lines</option>
        ${state.fields?.map((field) => html`<option value=${nameOf(field, indexes)}>Same ${field.label.slice(0, 60)}</option>`)}
      </select>
      <label>around offset ${count(Number(around))}, oldest first</label>
    </div>
    <${Failure} problem=${state.problem} />
    ${more("before", "Earlier lines", "start")}
    <${LineList} stream=${stream} records=${state.records ?? []} marks=${Number(around)} pattern=${pattern} actions=${actions} />
    ${more("after", "Later lines", "end")}`;
}

const unknown = (detail) => new Problem({ title: "No such line", detail });

/** Return up to `size` records from where `query` starts, and whether the stream ends there. */
async function side(stream, query, size, signal) {
  const records = [];
  let [{ offset }, isEnd] = [query, false];
  for (let pages = 0; pages < PAGES && records.length < size && !isEnd; pages += 1) {
    const parameters = new URLSearchParams({ ...query, offset, limit: size - records.length, max_bytes: PAGE_BYTES });
    const page = await get(`${pathOf(stream)}/records?${parameters}`, { signal });
    records.push(...page.records);
    offset = page.next_offset;
    isEnd = query.order ? offset <= page.log_start_offset : offset >= page.high_watermark;
  }
  return { records, isEnd };
}
