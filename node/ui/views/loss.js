// What a removal of records costs, as in the warnings of commands/admin/losses.py; a test compares them.

import { get } from "../api.js";
import { briefList, capital, count, list, plural, size, time } from "../format.js";
import { Long, SHOWN } from "../parts.js";
import { pathOf } from "../reading.js";
import { isCompacted } from "../settings.js";
import { usePolled } from "../store.js";
import { coversAny, numbered, sum } from "../topics.js";
import { html, useRef } from "../vendor/preact.js";
import { READERS_PERIOD_MS, findReaders } from "./readers.js";

const PATTERN_READS_MAX = 32; // Requests for the offsets of all groups on patterns.
/** The indexes that the adapter for `eventsourcing` gives the streams that it needs whole. */
const ADAPTER_INDEXES = [["by-event header:event"], ["type header:type", "tag header:tags[]"]];

/** Return the number of a partition's removed offsets from `offset` on. */
const removedFrom = ({ log_start_offset: start, to }, offset = 0) => Math.max(0, to - Math.max(start, offset));

const worstCase = (part) => (part.isGuess ? { ...part, to: part.high_watermark } : part);

/** Compaction leaves offsets without a record, so a count of offsets is an upper bound. */
export const upTo = (stream) => (isCompacted(stream.config) ? "up to " : "");

/**
 * Return `{parts, records, isChecked, warnings, committed}` for the removal of the records of each partition
 * before its `to`; with its `isGuess`, later ones may go too. `qualifier` precedes each number of records.
 */
export function useLoss(parts, qualifier = parts.length ? upTo(parts[0]) : "") {
  const latest = useRef();
  latest.current = parts;
  // An end that follows the appends must not restart the lookups, or a busy stream would never be checked.
  const identity = parts.map((each) => `${each.id} ${each.to === each.high_watermark ? "all" : each.to}`).join() + qualifier;
  const poll = async (signal) => ({ identity, ...(await lookUp(latest.current, qualifier, signal)) });
  const { data } = usePolled(poll, READERS_PERIOD_MS, [identity]);
  const isChecked = data?.identity === identity;
  return { warnings: [], committed: [], ...(isChecked && data), parts, records: sum(parts, removedFrom), isChecked };
}

/** A lookup that fails becomes a warning, because the loss may then be greater. */
async function lookUp(parts, qualifier, signal) {
  if (!parts.length) return {};
  let committed = [];
  const ofGroups = async () => {
    const readers = await findReaders(parts.map((each) => each.name), signal);
    committed = readers.filter((each) => each.positions.length).map((each) => each.name);
    return groupWarnings(readers, parts, qualifier, signal);
  };
  const checked = (subject, lookup) => lookup.catch((problem) => [`${subject} could not be checked: ${problem.message}.`]);
  const warnings = await Promise.all([
    checked("The indexes", stateWarnings(parts, signal)),
    checked("The dead letters", letterWarnings(parts, signal)),
    checked("The groups", ofGroups()),
  ]);
  return { warnings: warnings.flat(), committed };
}

/** What a trim removes, or with `isWhole` a deletion. `loss` is from `useLoss`. */
export function Loss({ loss, isWhole }) {
  const { parts, records: gone, committed } = loss;
  const left = sum(parts, (each) => each.high_watermark - each.to);
  const askTimes = (signal) => (gone && parts.length === 1 ? timesOf(parts[0], signal) : []);
  const [oldest, newest] = usePolled(askTimes, READERS_PERIOD_MS, [parts[0].name, parts[0].to]).data ?? [];
  const records = (number) => capital((number ? upTo(parts[0]) : "") + plural(number, "record"));
  const summary = html`${records(gone)} will be deleted${parts.length > 1 && ` with all ${count(parts.length)} partitions`}
    ${isWhole && ` (${size(sum(parts, (each) => each.bytes))})`}
    ${oldest != null && `, written from ${time(oldest)} to ${time(newest)}`}.
    ${!isWhole && ` ${records(left)} ${left === 1 ? "remains" : "remain"}.`}`;
  return html`<${Consequences} loss=${loss} summary=${summary}>
    ${isWhole && committed.length > 0 && html`<li>The committed offsets of ${briefList(committed, SHOWN)} will be deleted.</li>`}
  <//>`;
}

/** A list of `summary`, the warnings of `loss`, and the children. */
export function Consequences({ loss, summary, children }) {
  if (!loss.isChecked) return html`<div class="loading"></div>`;
  return html`<${Long} all=${loss.warnings}>
    ${(shown) => html`<ul class="changes loss">
      <li>${summary}</li>
      ${shown.map((text) => html`<li><b>${text}</b></li>`)}
      ${children}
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

/** Return a sentence if the removed records are current state. */
async function stateWarnings(parts, signal) {
  if (!sum(parts, removedFrom)) return [];
  if (isCompacted(parts[0].config)) return ["This stream is compacted: keys without a later record lose their current value."];
  const { indexes } = await get(`${pathOf(parts[0])}/indexes`, { signal });
  const defined = indexes.map((index) => `${index.name} ${index.on}`);
  const isOfAdapter = ADAPTER_INDEXES.some((required) => required.every((index) => defined.includes(index)));
  return isOfAdapter ? ["This stream belongs to an eventsourcing application, which needs all of its events."] : [];
}

/** Return sentences on open dead letters: those that go, and those that were made of jobs in `parts`. */
async function letterWarnings(parts, signal) {
  const { streams, is_complete } = await get("v1/dead-letters", { signal });
  const byName = new Map(parts.map((each) => [numbered(each.name), worstCase(each)]));
  const elsewhere = [];
  let lost = 0;
  for (const { stream, open, sources } of streams) {
    const part = byName.get(numbered(stream));
    if (part && (await mayReachOpenLetter(part, signal))) lost += Math.min(open, removedFrom(part));
    const copies = sum(sources, (source) => (byName.has(numbered(source.origin)) ? source.open : 0));
    if (copies) elsewhere.push(`Its jobs have ${plural(copies, "open dead letter")} in ${stream}, with copies that this does not remove.`);
  }
  return [
    lost > 0 && `Up to ${plural(lost, "open dead letter")} will be lost.`,
    ...elsewhere,
    !is_complete && "There may be more open dead letters: the node is still counting them.",
  ].filter(Boolean);
}

async function mayReachOpenLetter(part, signal) {
  if (part.to === part.high_watermark) return true;
  if (!removedFrom(part)) return false;
  const page = await get(`${pathOf({ name: numbered(part.name) })}/dead-letters?until=${part.to}&limit=1`, { signal });
  return page.letters.length > 0 || page.next_offset !== null;
}

/** Return sentences on the removed records that the groups have not read. */
async function groupWarnings(readers, parts, qualifier, signal) {
  const affected = parts.filter((each) => removedFrom(each));
  if (!affected.length) return [];
  const share = (number) => `${qualifier}${count(number)} of them`;
  const isCountable = affected.length * sum(readers, (each) => each.onPatterns.length) <= PATTERN_READS_MAX;
  const ofPatterns = async ({ name, patterns, onPatterns }) => {
    if (!patterns.length) return [];
    const reads = `${name} reads the pattern ${list(patterns)}`;
    if (!isCountable) return [`${reads}, and loses those that it has not read.`];
    const unread = await Promise.all(affected.map((part) => unreadOnPatterns(onPatterns, part, signal)));
    return unread.some(Boolean) ? [`${reads}, and has not read ${share(sum(unread, Number))}.`] : [];
  };
  const warningsFor = async (reader) => [...positionWarnings(reader, affected, share), ...(await ofPatterns(reader))];
  return (await Promise.all(readers.map(warningsFor))).flat();
}

function positionWarnings({ name, positions, patterns }, parts, share) {
  const byName = new Map(positions.map((each) => [numbered(each.stream), each]));
  let [unread, atRisk, openJobs, untouched] = [0, 0, 0, 0];
  for (const part of parts) {
    const position = byName.get(numbered(part.name));
    if (!position) {
      untouched += removedFrom(part);
      continue;
    }
    const { offset, lag, jobs } = position;
    const most = removedFrom(worstCase(part), offset ?? 0);
    unread += removedFrom(part, offset ?? 0);
    atRisk += most;
    if (jobs) openJobs += Math.min(most, lag + jobs.taken + jobs.delayed + jobs.blocked);
  }
  const uncommitted =
    parts.length === 1 ? "here, and may not have read them" : `in partitions that hold ${share(untouched)}`;
  return [
    unread > 0 && `${name} has not read ${share(unread)}.`,
    atRisk > unread && `${name} has ${plural(atRisk, "unread record")} at risk, since record sizes may differ.`,
    openJobs > 0 && `${name} loses up to ${plural(openJobs, "open job")}, including delayed ones.`,
    untouched > 0 && !patterns.length && `${name} has committed nothing ${uncommitted}.`,
  ].filter(Boolean);
}

/** Return the number of a partition's removed records that come after one of these positions in the global order. */
async function unreadOnPatterns(positions, part, signal) {
  const behind = positions.filter((each) => each.lag && coversAny(each, [part.name]));
  if (!behind.length) return 0;
  for (let after = Math.min(...behind.map((each) => each.offset ?? 0)); ; ) {
    const page = await get(`v1/log?${new URLSearchParams({ streams: numbered(part.name), after, limit: 1 })}`, { signal });
    if (page.records.length) return removedFrom(part, page.records[0].offset);
    if (!page.more || page.next <= after) return 0;
    after = page.next;
  }
}
