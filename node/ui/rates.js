// Streams, and how fast they grow: the difference between two polls.

import { PERIOD_MS, getListing } from "./listings.js";
import { usePolled } from "./store.js";

const LOOKS = 40;
/** Minimum time between samples: the polls of two views can return at the same instant. */
const GAP_MS = PERIOD_MS / 4;

/** Earlier samples of each stream, by its id: it may have been deleted and recreated. */
const looks = new Map();

/** Return all partitions of the topic that `stream` is one of, in their order; itself if it has no others. */
export function partitionsOf(stream, all) {
  const byName = new Map(all.map((each) => [each.name, each]));
  const names = byName.get(stream.name.split("@")[0])?.partitions ?? [stream.name];
  return names.map((name) => byName.get(name)).filter(Boolean);
}

/** List streams with `perSecond`, new records (null after the first poll), and `rates`, their recent history. */
export async function getStreams(filters, signal) {
  const { streams, total } = await getListing("v1/streams", filters, signal);
  const ids = new Set(streams.map((stream) => stream.id));
  for (const id of looks.keys()) if (!ids.has(id)) looks.delete(id);
  return { streams: streams.map(withRates), total };
}

/** Poll the streams of `getStreams`. */
export function useStreams(filters) {
  const poll = async (signal) => (await getStreams(filters, signal)).streams;
  return usePolled(poll, PERIOD_MS, Object.values(filters));
}

function withRates(stream) {
  const look = { at: performance.now(), end: stream.high_watermark };
  const earlier = looks.get(stream.id) ?? [];
  const isTooSoon = earlier.length > 0 && look.at - earlier.at(-1).at < GAP_MS;
  const all = isTooSoon ? earlier : [...earlier, look].slice(-LOOKS);
  looks.set(stream.id, all);
  const rates = all.slice(1).map((each, place) => rateBetween(all[place], each));
  const count = stream.high_watermark - stream.log_start_offset;
  const perSecond = all.length > 1 ? rateBetween(all.at(-4) ?? all[0], look) : null;
  return { ...stream, count, perSecond, rates };
}

/** A slightly lagging node may have responded meanwhile, so clamp the rate at zero. */
const rateBetween = (before, after) =>
  Math.max(0, after.end - before.end) / ((after.at - before.at) / 1000);
