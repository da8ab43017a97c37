// The records that new settings remove, as a node estimates them.

import { post } from "../api.js";
import { capital, count, plural } from "../format.js";
import { Failure } from "../parts.js";
import { topicPathOf } from "../reading.js";
import { requireUnit } from "../settings.js";
import { usePolled } from "../store.js";
import { numbered, sum } from "../topics.js";
import { html } from "../vendor/preact.js";
import { Consequences, useLoss } from "./loss.js";

const PERIOD_MS = 15_000; // Each new estimate restarts the lookups of its loss.

/** Return `{estimate, problem, loss, qualifier, isChecked}` for `changes`, pairs of setting and text, of these partitions. */
export function usePreview(partitions, changes) {
  const relevant = changes.filter(([name]) => name === "cleanup.policy" || name.startsWith("retention."));
  const identity = JSON.stringify(relevant);
  const ask = async (signal) => {
    if (!relevant.length) return { identity };
    try {
      for (const change of relevant) requireUnit(...change);
      const body = { config: Object.fromEntries(relevant) };
      return { identity, estimate: await post(`${topicPathOf(partitions[0])}/preview`, body, { signal }) };
    } catch (problem) {
      return { identity, problem };
    }
  };
  const { data } = usePolled(ask, PERIOD_MS, [identity]);
  const { estimate, problem } = data?.identity === identity ? data : {};
  const parts = estimate ? partsOf(partitions, estimate) : [];
  const qualifier = parts.some((each) => each.isGuess) ? "about " : "up to ";
  const loss = useLoss(parts, qualifier);
  const isChecked = !relevant.length || Boolean(problem) || (Boolean(estimate) && loss.isChecked);
  return { estimate, problem, loss, qualifier, isChecked };
}

/** The node's estimate may be newer than the page's descriptions of the partitions. */
function partsOf(partitions, { removals }) {
  const byName = new Map(removals.map((each) => [numbered(each.stream), each]));
  return partitions.map((partition) => {
    const { before = 0, is_upper_bound = true } = byName.get(numbered(partition.name)) ?? {};
    return { ...partition, high_watermark: Math.max(partition.high_watermark, before), to: before, isGuess: !is_upper_bound };
  });
}

export function AlterationLoss({ preview: { estimate, problem, loss, qualifier, isChecked } }) {
  if (!isChecked) return html`<div class="loading"></div>`;
  if (problem?.status === 400) return html`<${Failure} problem=${problem} />`;
  if (problem) {
    return html`<p role="alert">
      <b>The new settings may delete records for good. That could not be checked: ${problem.message}.</b>
    </p>`;
  }
  if (!estimate) return null;
  const { enables_compaction: compacts, lowered_limits: limits } = estimate;
  const age = limits.includes("retention.ms") && " A record's age counts from its append, not from its timestamp.";
  if (!loss.records) return html`<p>The new settings delete no records now.${age}</p>`;
  const total = sum(loss.parts, (each) => each.high_watermark - each.log_start_offset);
  const summary = html`<b>${capital(qualifier)}${count(loss.records)} of ${plural(total, "record")} will be deleted.</b>
    ${compacts && " Compaction keeps only the newest record of each key, and none of a deleted key."}
    ${limits.length > 0 && " Records beyond the new limits can go within seconds."}${age}`;
  return html`<${Consequences} loss=${loss} summary=${summary}>
    ${compacts && html`<li>Records without a key stay, but new ones will be refused.</li>`}
  <//>`;
}
