// The dead letters of each group. The cluster does not record where a group sends them: they are
// found by their headers, among the newest records of each stream.

import { Problem, get } from "../api.js";
import { count } from "../format.js";
import { link } from "../router.js";
import { usePolled } from "../store.js";
import { html } from "../vendor/preact.js";

const STREAMS_PER_POLL = 100;
const RECHECK_MS = 60_000; // For a growing stream in which no dead letter was found.
const FIRST_PAGE = { limit: 20, max_bytes: 16 << 10 };
const NEXT_PAGE = { limit: 1_000, max_bytes: 1 << 20 };
const PAGES = 25;
const LETTERS_MAX = 10_000; // Of one stream.
const LIKELY = /dead|dlq|fail|error/i;

/** By stream id: `{stream, at, letters, floor}`. Records below the offset `floor` were not read. */
const scans = new Map();

/** Return `{streams, isSearching}`: the scans that found dead letters, and whether any are left to do. */
export function useDeadLetters(isWanted) {
  const ask = async (signal) => (isWanted ? search(signal) : undefined);
  return usePolled(ask, 2_000, [isWanted]).data ?? { streams: [], isSearching: true };
}

async function search(signal) {
  const all = (await get("v1/streams", { signal })).streams;
  const streams = all.filter((each) => each.high_watermark > each.log_start_offset);
  const ids = new Set(streams.map((each) => each.id));
  for (const id of scans.keys()) if (!ids.has(id)) scans.delete(id);
  const rank = (stream) => (isLikely(stream) ? -1 : (scans.get(stream.id)?.at ?? 0));
  const due = streams.filter(isDue).sort((one, other) => rank(one) - rank(other));
  for (const stream of due.slice(0, STREAMS_PER_POLL)) {
    await scan(stream, signal).catch((problem) => {
      if (!(problem instanceof Problem)) throw problem;
      // One stream's refusal must not hide the others. Only a missing permission lasts.
      if (problem.code === "forbidden") scans.set(stream.id, { stream, at: performance.now(), letters: [] });
    });
  }
  return {
    streams: [...scans.values()].filter((each) => each.letters.length),
    isSearching: streams.some((each) => !scans.has(each.id)),
  };
}

const isLikely = (stream) => LIKELY.test(stream.name) || scans.get(stream.id)?.letters.length > 0;

function isDue(stream) {
  const old = scans.get(stream.id);
  if (!old) return true;
  const hasChanged = ["log_start_offset", "high_watermark", "bytes"].some((key) => stream[key] !== old.stream[key]);
  return hasChanged && (isLikely(stream) || performance.now() - old.at > RECHECK_MS);
}

/** Read from the newest record down to those of the previous scan. */
async function scan(stream, signal) {
  const { name, log_start_offset: start, high_watermark: end } = stream;
  const previous = scans.get(stream.id);
  // Compaction removes records in the middle, and another node may be behind.
  const isKept = previous?.letters.length && stream.bytes >= previous.stream.bytes && end >= previous.stream.high_watermark;
  const bottom = Math.max(start, isKept ? previous.stream.high_watermark : 0);
  let letters = [];
  let floor = end;
  for (let pages = 0; floor > bottom && pages < PAGES && letters.length < LETTERS_MAX; pages += 1) {
    const query = new URLSearchParams({ order: "desc", offset: floor, until: bottom, ...(pages ? NEXT_PAGE : FIRST_PAGE) });
    const page = await get(`v1/streams/${encodeURIComponent(name)}/records?${query}`, { signal });
    for (const { offset, headers } of page.records) {
      const [group, origin] = [headers["cute-group"], headers["cute-stream"]];
      if (group && origin) letters.push({ offset, group, origin });
    }
    floor = page.next_offset;
    if (page.records.length && !letters.length && !isKept) break;
  }
  if (isKept && floor <= bottom) {
    letters = letters.concat(previous.letters.filter((each) => each.offset >= start));
    floor = previous.floor;
  }
  if (letters.length > LETTERS_MAX) floor = letters[LETTERS_MAX].offset + 1;
  scans.set(stream.id, { stream, at: performance.now(), letters: letters.slice(0, LETTERS_MAX), floor });
}

/** Links to the dead letters that a group made of one stream's jobs. */
export function DeadLetters({ of: { group, stream: origin, jobs }, found }) {
  if (!jobs) return null;
  const links = found.streams.flatMap(({ stream, letters, floor }) => {
    const own = letters.filter((each) => each.group === group && each.origin === origin).length;
    if (!own) return [];
    const isShared = own < letters.length;
    const address = isShared ? link(["log"], { streams: stream.name, group, origin }) : link(["streams", stream.name]);
    const more = floor > stream.log_start_offset ? "+" : "";
    return [html`<a class="dead" href=${address}>${count(own)}${more} in ${stream.name}</a>`];
  });
  return links.length ? links : html`<i>${found.isSearching ? "…" : "none"}</i>`;
}
