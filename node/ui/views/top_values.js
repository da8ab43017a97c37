// The most frequent values of one field among the lines that a filter selects.

import { useCounts } from "../counting.js";
import { count, plural } from "../format.js";
import { textOf } from "../lines.js";
import { html, useMemo } from "../vendor/preact.js";
import { Progress } from "./histogram.js";
import { visible } from "./line_text.js";

const SHOWN = 12;
const VALUE_CHARS = 200;
/** Fields that are always offered, because the newest lines of a busy stream often lack them. */
const RARE_NAMES = ["client.address", "exception.type"];

/** `name` is the field's name in a filter, `names` are those to choose from. Counting waits until `isDue`. */
export function TopValues({ stream, asked, name, names, isDue, onName, onPick }) {
  const counts = useCounts(stream, asked, isDue && name ? { by: name } : null);
  const sorted = useMemo(() => counts.entries.toSorted((a, b) => b.count - a.count), [counts.entries]);
  if (!name) return null;
  const row = (entry) => {
    const bar = html`<span class="share" style=${{ width: `${(100 * entry.count) / sorted[0].count}%` }}></span>`;
    if (!("value" in entry)) {
      return html`<li>${bar}<i>${entry.value_b64 ? "binary" : "no value"}</i><span>${count(entry.count)}</span></li>`;
    }
    const text = visible(textOf(entry.value).slice(0, VALUE_CHARS)) || '""';
    const pick = (isNegated) => onPick?.(name, [entry.value], isNegated);
    return html`<li>
      ${bar}
      <button type="button" class="quiet data" title=${text} onClick=${(event) => pick(event.altKey)}><bdi>${text}</bdi></button>
      <span>${count(entry.count)}</span>
      <button type="button" class="quiet" aria-label="Exclude ${text}" title="Exclude" onClick=${() => pick(true)}>≠</button>
    </li>`;
  };
  const isOpen = counts.isBusy || counts.isPartial;
  return html`<aside class="top-values" aria-label="Top values" aria-busy=${Boolean(counts.isBusy)}>
    <label>
      <span class="label">Top values of</span>
      <select value=${name} onChange=${(event) => onName(event.target.value)}>
        ${[...new Set([name, ...names, ...RARE_NAMES])].sort().map((each) => html`<option value=${each}>${each.slice(0, VALUE_CHARS)}</option>`)}
      </select>
    </label>
    <ol>${sorted.slice(0, SHOWN).map(row)}</ol>
    ${(isOpen || sorted.length > SHOWN) &&
    html`<p class="hint">${plural(sorted.length, "different value")} <${Progress} counts=${counts} /></p>`}
  </aside>`;
}
