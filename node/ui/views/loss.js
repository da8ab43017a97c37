// The records that a trim or a deletion removes, and the groups that lose them.

import { get } from "../api.js";
import { briefList, capital, count, list, plural, size, time } from "../format.js";
import { Long, SHOWN } from "../parts.js";
import { pathOf } from "../reading.js";
import { isCompacted } from "../settings.js";
import { usePolled } from "../store.js";
import { isSamePartition, numbered, sum } from "../topics.js";
import { html } from "../vendor/preact.js";
import { useDeadLetters } from "./dead_letters.js";
import { READERS_PERIOD_MS, Unchecked, findReaders } from "./readers.js";

/** Return the number of a partition's removed offsets from `offset` on. */
const removedFrom = ({ log_start_offset: start, to }, offset = 0) => Math.max(0, to - Math.max(start, offset));

/** Compaction leaves offsets without a record, so a count of offsets is an upper bound. */
export const upTo = (stream) => (isCompacted(stream.config) ? "up to " : "");

/** What is lost when the records of each partition before its `to` go, or the whole stream does. */
export function Loss({ parts, isWhole }) {
  const gone = sum(parts, removedFrom);
  const left = sum(parts, (each) => each.high_watermark - each.to);
  const names = parts.map((each) => each.name);
  const readers = usePolled((signal) => findReaders(names, signal), READERS_PERIOD_MS, [names.join()]);
  const askTimes = (signal) => (gone && parts.length === 1 ? timesOf(parts[0], signal) : []);
  const [oldest, newest] = usePolled(askTimes, READERS_PERIOD_MS, [names[0], parts[0].to]).data ?? [];
  const letters = useDeadLetters(true).streams.flatMap((counted) => letterWarnings(counted, parts));
  if (!readers.data && !readers.problem) return html`<div class="loading"></div>`;
  const groups = readers.data ?? [];
  const committed = groups.filter((each) => each.positions.length).map((each) => each.name);
  const warnings = [...letters, ...groups.flatMap((reader) => warningsFor(reader, parts))];
  const records = (number) => capital((number ? upTo(parts[0]) : "") + plural(number, "record"));
  return html`<${Long} all=${warnings}>
    ${(shown) => html`<ul class="changes">
      <li>
        ${records(gone)} will be deleted${parts.length > 1 && ` with all ${count(parts.length)} partitions`}
        ${isWhole && ` (${size(sum(parts, (each) => each.bytes))})`}
        ${oldest != null && `, written from ${time(oldest)} to ${time(newest)}`}.
        ${!isWhole && ` ${records(left)} ${left === 1 ? "remains" : "remain"}.`}
      </li>
      ${!isWhole &&
      isCompacted(parts[0].config) &&
      html`<li><b>This stream is compacted: keys without a later record lose their current value.</b></li>`}
      ${readers.problem && html`<li><${Unchecked} problem=${readers.problem} /></li>`}
      ${shown.map((text) => html`<li><b>${text}</b></li>`)}
      ${isWhole && committed.length > 0 && html`<li>The committed offsets of ${briefList(committed, SHOWN)} will be deleted.</li>`}
      <li>This cannot be undone.</li>
    </ul>`}
  <//>`;
}

/** Return the timestamps of the first and the last removed record. */
function timesOf(part, signal) {
  const timeAt = async (offset) => {
    const page = await get(`${pathOf(part)}/records?offset=${offset}&limit=1&max_bytes=1`, { signal });
    return page.records[0]?.timestamp;
  };
  return Promise.all([part.log_start_offset, part.to - 1].map(timeAt));
}

/** Return sentences on one stream's open dead letters: those that go, and those that were made of jobs in `parts`. */
function letterWarnings({ stream, open, sources }, parts) {
  const partOf = (name) => parts.find((each) => isSamePartition(each.name, name));
  const lost = partOf(stream) ? Math.min(open, removedFrom(partOf(stream))) : 0;
  const copies = sum(sources, (source) => (partOf(source.origin) ? source.open : 0));
  const warnings = [];
  if (lost) warnings.push(`Up to ${plural(lost, "open dead letter")} will be lost.`);
  if (copies) {
    warnings.push(`Its jobs have ${plural(copies, "open dead letter")} in ${stream}, with copies that this does not remove.`);
  }
  return warnings;
}

/** Return sentences on the removed records that a group has not read. */
function warningsFor({ name, positions, patterns }, parts) {
  const offsets = new Map(positions.map((each) => [numbered(each.stream), each.offset ?? 0]));
  const begun = parts.filter((each) => offsets.has(numbered(each.name)));
  const unread = sum(begun, (each) => removedFrom(each, offsets.get(numbered(each.name))));
  const untouched = sum(parts, removedFrom) - sum(begun, removedFrom);
  const share = (number) => `${upTo(parts[0])}${count(number)} of them`;
  const warnings = [];
  if (unread) warnings.push(`${name} has not read ${share(unread)}.`);
  if (patterns.length) warnings.push(`${name} reads the pattern ${list(patterns)}, and loses those that it has not read.`);
  else if (untouched && parts.length === 1) warnings.push(`${name} has committed nothing here, and may not have read them.`);
  else if (untouched) warnings.push(`${name} has committed nothing in partitions that hold ${share(untouched)}.`);
  return warnings;
}
