// The note that a result lacks removed records. Retention counts only for a range of time.

import { get } from "../api.js";
import { count, moment } from "../format.js";
import { pathOf } from "../reading.js";
import { html, useEffect, useState } from "../vendor/preact.js";
import { estimateOf } from "./query.js";

const CHECKED_MAX = 16;
const RETENTION = ["retention.ms", "retention.bytes", "retention.records"];

/** Return the log start offsets of those `streams` that have lost records, by name. */
export const startsOf = (streams) =>
  Object.fromEntries(streams.filter((each) => each.log_start_offset).map((each) => [each.name, each.log_start_offset]));

/** `starts` is as from `startsOf`; `from` and `to` are times as typed. */
export function Removed({ starts = {}, from, to }) {
  const [found, setFound] = useState(null);
  useEffect(() => {
    const stop = new AbortController();
    const times = [from, to].map((typed) => estimateOf(typed ?? ""));
    const checks = Object.keys(starts).slice(0, CHECKED_MAX).map((name) => missedIn(name, times, stop.signal).catch(() => null));
    Promise.all(checks).then((all) => stop.signal.aborted || setFound(all.find(Boolean)));
    return () => stop.abort();
  }, [JSON.stringify(starts), from, to]);
  if (!found) return null;
  return html`<p role="note" class="removed">
    The result may be incomplete: the records of ${found.name} before offset ${count(found.log_start_offset)}${" "}
    (${moment(found.at)}) were removed. If they were copied to history, use <code>cute read --history</code>.
  </p>`;
}

/** Return a stream, with the time `at` which it begins, if a reader of these times misses its removed records. */
async function missedIn(name, [since, before], signal) {
  const path = pathOf({ name });
  const [stream, { records }] = await Promise.all([get(path, { signal }), get(`${path}/records?limit=1`, { signal })]);
  const missed = { ...stream, name, at: Number(records[0]?.timestamp ?? stream.last_timestamp) };
  if (stream.config["cleanup.policy"] === "compact") return null;
  if (stream.trimmed_until) return since >= stream.trimmed_until ? null : missed;
  if (since > missed.at) return null;
  const limits = RETENTION.filter((setting) => (stream.config[setting] ?? -1) !== -1);
  const isWhole = limits.join() === "retention.ms" && since >= Date.now() - Number(stream.config["retention.ms"]);
  if (!limits.length || (before && before <= missed.at) || (since && !isWhole)) return missed;
  const { groups } = await get(`v1/groups?${new URLSearchParams({ stream: name })}`, { signal });
  const isCopy = (group) => group.name.startsWith("history") || group.streams.some((each) => each.metadata?.includes(" history-"));
  return groups.some(isCopy) ? missed : null;
}
