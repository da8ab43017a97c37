// Counts of a stream's records, added up as their pages arrive.

import { get } from "./api.js";
import { topicPathOf } from "./reading.js";
import { rest } from "./store.js";
import { useEffect, useState } from "./vendor/preact.js";
import { mergeMismatches } from "./views/mismatches.js";
import { withFilter } from "./views/query.js";

const PAGES = 40; // About a million lines; then the user must ask for more.
const ENTRIES_MAX = 100_000;
const LIVE_MS = 5_000;
const LIVE_SHARE = 10; // A live view counts for at most a tenth of the time.
const BUSY_MS = 1_000;

/**
 * Count the records that `asked` selects in all partitions, the newest first. `groups` has `by` and
 * perhaps `step`; without it nothing is counted yet. With `asked.follow` the count is repeated.
 *
 * Returns `{entries, mismatches, isBusy, isPartial, isOfTopic, more, problem}`. An entry is `{time, value, value_b64, count}`.
 */
export function useCounts(stream, asked, groups) {
  const [state, setState] = useState({ entries: [], isBusy: true });
  const query = groups && withFilter(new URLSearchParams({ ...groups, order: "desc", partition: "all" }), asked);
  useEffect(() => {
    setState({ entries: [], isBusy: true });
    if (!query) return undefined;
    const stop = new AbortController();
    const show = (next) => stop.signal.aborted || setState(next);
    repeat(`${topicPathOf(stream)}/counts?${query}`, asked.follow === "1", stop.signal, show);
    return () => stop.abort();
  }, [String(query)]);
  return { ...state, isOfTopic: stream.all.length > 1 };
}

async function repeat(path, isLive, signal, show) {
  for (let isFirst = true; !signal.aborted; isFirst = false) {
    const began = performance.now();
    // A repeated count replaces the last one only when it is done, or the bars would flicker.
    await add(path, new Map(), null, PAGES, signal, (state) => {
      if (isFirst || !state.isBusy) show(isLive ? { ...state, more: null } : state);
    });
    if (!isLive) return;
    await rest(Math.max(LIVE_MS, LIVE_SHARE * (performance.now() - began)), signal);
  }
}

async function add(path, sums, cursor, pages, signal, show, mismatches = []) {
  const showSums = (facts) => show({ entries: [...sums.values()], mismatches, isPartial: cursor !== null, ...facts });
  try {
    do {
      const page = await pageAt(cursor === null ? path : `${path}&cursor=${encodeURIComponent(cursor)}`, signal);
      for (const { count, ...group } of page.counts) {
        const key = JSON.stringify([group.time, group.value_b64, "value" in group && [group.value]]);
        sums.set(key, { ...group, count: count + (sums.get(key)?.count ?? 0) });
      }
      cursor = page.cursor;
      mismatches = mergeMismatches(mismatches, page.type_mismatches);
      showSums({ isBusy: true });
    } while (cursor !== null && (pages -= 1) > 0 && sums.size < ENTRIES_MAX);
    const more = () => {
      showSums({ isBusy: true });
      add(path, sums, cursor, Infinity, signal, show, mismatches);
    };
    showSums({ more: cursor !== null && sums.size < ENTRIES_MAX ? more : null });
  } catch (problem) {
    showSums({ problem, isPartial: true });
  }
}

/** Scanned bytes count against a token's quota, so a long count may have to wait. */
async function pageAt(path, signal) {
  for (;;) {
    try {
      return await get(path, { signal });
    } catch (problem) {
      if (problem.status !== 429) throw problem;
      await rest(BUSY_MS, signal);
      signal.throwIfAborted();
    }
  }
}
