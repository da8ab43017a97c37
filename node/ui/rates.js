// Streams, and how fast they grow: the difference between two polls.

import { session } from "./api.js";
import { PERIOD_MS, getListing } from "./listings.js";
import { usePolled } from "./store.js";

const LOOKS = 40;
/** Minimum time between samples: the polls of two views can return at the same instant. */
const GAP_MS = PERIOD_MS / 4;

/** Earlier samples of each stream, by its id: it may have been deleted and recreated. */
const looks = new Map();
session.subscribe(() => looks.clear());

/** A topic has the id of its first partition, but other samples. */
const keyOf = (stream) => (stream.totals ? `${stream.id} totals` : stream.id);

/** List streams with `perSecond`, new records (null after the first poll), and `rates`, their recent history. */
export async function getStreams(filters, signal) {
  const { streams: listed, total, totals = {} } = await getListing("v1/streams", filters, signal);
  const totalsByName = new Map(Object.entries(totals));
  const streams = listed.map((stream) => ({ ...stream, totals: totalsByName.get(stream.name) }));
  const ids = new Set(streams.map(keyOf));
  for (const id of looks.keys()) if (!ids.has(id)) looks.delete(id);
  return { streams: streams.map(withRates), total };
}

/** Poll the streams of `getStreams`. */
export function useStreams(filters) {
  const poll = async (signal) => (await getStreams(filters, signal)).streams;
  return usePolled(poll, PERIOD_MS, Object.values(filters));
}

function withRates(stream) {
  const look = { at: performance.now(), end: stream.totals?.appended ?? stream.high_watermark };
  const earlier = looks.get(keyOf(stream)) ?? [];
  const isTooSoon = earlier.length > 0 && look.at - earlier.at(-1).at < GAP_MS;
  const all = isTooSoon ? earlier : [...earlier, look].slice(-LOOKS);
  looks.set(keyOf(stream), all);
  const rates = all.slice(1).map((each, place) => rateBetween(all[place], each));
  const count = stream.totals?.records ?? stream.high_watermark - stream.log_start_offset;
  const perSecond = all.length > 1 ? rateBetween(all.at(-4) ?? all[0], look) : null;
  return { ...stream, ...stream.totals, count, perSecond, rates };
}

/** A slightly lagging node may have responded meanwhile, so clamp the rate at zero. */
const rateBetween = (before, after) =>
  Math.max(0, after.end - before.end) / ((after.at - before.at) / 1000);
