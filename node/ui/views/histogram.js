// The number of lines over time, by level. Dragging selects a range of time.

import { count, plural, span, time } from "../format.js";
import { LEVELS, levelOf } from "../lines.js";
import { html, useMemo, useState } from "../vendor/preact.js";

const [SECOND, MINUTE, HOUR, DAY] = [1_000, 60_000, 3_600_000, 86_400_000];
const STEPS = [
  ...[1, 10, 100, 500],
  ...[1, 2, 5, 10, 30].map((each) => each * SECOND),
  ...[1, 2, 5, 10, 15, 30].map((each) => each * MINUTE),
  ...[1, 2, 6, 12].map((each) => each * HOUR),
  ...[1, 2, 5, 10, 30, 90, 360, 720, 3_600, 36_000].map((each) => each * DAY),
];
const BARS_MAX = 120;
const TICKS_MAX = 9;
const HEIGHT = 100;
const THINNEST = 2; // One error among thousands of lines must still show.
const STRAY_SHARE = 0.05;
const LAST_MS = 253_402_300_800_000; // The year 10000.
const STACKED = [...LEVELS.toReversed(), "other"]; // The most severe stand on the axis.

const stepFor = (length, parts, unit = 1) => STEPS.find((step) => step % unit === 0 && length / step <= parts) ?? STEPS.at(-1);

/** Return the step to count by. Nodes align it to UTC, so long bars are added up from shorter ones. */
export function countingStep([start, end]) {
  const step = stepFor(end - start, BARS_MAX);
  const longest = new Date(end).getTimezoneOffset() % 60 ? 15 * MINUTE : HOUR;
  return step > 5 * DAY ? DAY : Math.min(step, longest);
}

/** Return the start of the local period of `step` ms that holds `at`. */
function floored(at, step, reference) {
  const shift = step >= 30 * MINUTE ? new Date(reference).getTimezoneOffset() * MINUTE : 0;
  return Math.floor((at - shift) / step) * step + shift;
}

/** Return the bars of the `expected` range, widened to the lines near it. A few from a wrong clock stay outside. */
function barsOf(entries, expected, counted) {
  let [start, end] = expected;
  const reach = Math.max(end - start, MINUTE);
  const sum = (some) => some.reduce((total, entry) => total + entry.count, 0);
  const dated = entries.filter((entry) => entry.time < LAST_MS);
  const near = dated.filter((entry) => entry.time >= start - reach && entry.time <= end + reach);
  const total = sum(entries);
  for (const { time } of sum(dated) - sum(near) > 1 + STRAY_SHARE * total ? dated : near) {
    [start, end] = [Math.min(start, time), Math.max(end, time + counted)];
  }
  const step = end - start <= 1.1 * BARS_MAX * counted ? counted : stepFor(end - start, BARS_MAX, counted);
  start = step === counted ? Math.floor(start / step) * step : floored(start, step, end);
  const bars = Array.from({ length: Math.max(1, Math.ceil((end - start) / step)) }, () => ({ total: 0 }));
  const levels = {};
  let outside = 0;
  for (const { time, value, count } of entries) {
    const [bar, name] = [bars[Math.floor((time - start) / step)], levelOf(value)];
    const level = (levels[name] ??= { count: 0, values: new Set() });
    level.count += count;
    level.values.add(value);
    if (bar) Object.assign(bar, { total: bar.total + count, [name]: (bar[name] ?? 0) + count });
    else outside += count;
  }
  return { bars, start, step, levels, total, outside, most: Math.max(1, ...bars.map((bar) => bar.total)) };
}

/**
 * `counts` is from `useCounts`, by level and in steps of `counted` ms. `expected` is `[start, end]` in ms.
 * `onRange(start, end)` gets a selection; `onLevel(values, isNegated)` the spellings of a chosen level.
 */
export function Histogram({ counts, expected, counted, onRange, onLevel, children }) {
  const chart = useMemo(() => barsOf(counts.entries, expected, counted), [counts.entries, expected]);
  const { bars, start, step, levels, total, outside, most } = chart;
  const drawn = useMemo(() => html`<${Bars} bars=${bars} most=${most} />`, [chart]);
  const [pointed, setPointed] = useState(null);
  const [pressed, setPressed] = useState(null);
  const barAt = (event) => {
    const { left, width } = event.currentTarget.getBoundingClientRect();
    return Math.max(0, Math.min(bars.length - 1, Math.floor(((event.clientX - left) / width) * bars.length)));
  };
  const press = (event) => {
    if (event.button) return;
    event.currentTarget.setPointerCapture(event.pointerId);
    setPressed(barAt(event));
    setPointed(barAt(event));
  };
  const leave = () => [setPressed(null), setPointed(null)];
  const release = (event) => {
    if (pressed === null) return;
    const ends = [pressed, barAt(event)];
    leave();
    onRange(start + Math.min(...ends) * step, start + (Math.max(...ends) + 1) * step);
  };
  const [first, last] = [Math.min(pointed, pressed ?? pointed), Math.max(pointed, pressed ?? pointed)];
  const chosen = pointed === null ? null : bars.slice(first, last + 1);
  const figure = (name, whole) => (chosen ? chosen.reduce((sum, bar) => sum + (bar[name] ?? 0), 0) : whole);
  const share = (number) => `${(100 * number) / bars.length}%`;
  const when = (number) => time(start + number * step, step < SECOND);
  return html`<figure class="chart histogram" aria-label="Lines over time" aria-busy=${Boolean(counts.isBusy)}>
    <figcaption>
      <b>${plural(figure("total", total), "line")}</b>
      <span class="hint">
        ${chosen ? `${when(first)} to ${when(last + 1)}` : html`<${Progress} counts=${counts} />`}
        ${!chosen && outside > 0 && ` ${count(outside)} with a distant time ${outside === 1 ? "is" : "are"} not drawn.`}
      </span>
      <span class="legend">
        ${STACKED.filter((name) => levels[name]).map((name) => {
          const shown = html`<i class="swatch ${name}"></i>${name} <b>${count(figure(name, levels[name].count))}</b>`;
          if (name === "other" || !onLevel) return html`<span>${shown}</span>`;
          const pick = (event) => onLevel([...levels[name].values], event.altKey);
          const title = "Show only this level. With Alt: exclude it.";
          return html`<button type="button" class="quiet" title=${title} onClick=${pick}>${shown}</button>`;
        })}
      </span>
    </figcaption>
    <div
      class="bars"
      onPointerDown=${press}
      onPointerMove=${(event) => setPointed(barAt(event))}
      onPointerUp=${release}
      onPointerLeave=${leave}
      onPointerCancel=${leave}
    >
      ${drawn}
      ${chosen && html`<div class="chosen" style=${{ left: share(first), width: share(chosen.length) }}></div>`}
    </div>
    <${Ticks} start=${start} end=${start + bars.length * step} />
    <footer>
      <span class="hint">${total > 0 && `Up to ${count(most)} in ${span(step)}. Drag to select a time.`}</span>
      ${children}
    </footer>
  </figure>`;
}

/** Whether a count is complete, and the way to complete it. */
export function Progress({ counts: { isBusy, isPartial, isOfTopic, more, problem } }) {
  if (isBusy) return "so far …";
  if (problem) return `before counting failed: ${problem.message}`;
  if (!isPartial) return null;
  const part = isOfTopic ? "a part of the topic" : "the newest part"; // Partitions are counted one after another.
  return html`in ${part} only. ${more && html`<button type="button" class="quiet" onClick=${more}>Count all</button>`}`;
}

function Bars({ bars, most }) {
  const rectangles = bars.map((bar, number) => {
    let top = HEIGHT;
    return STACKED.filter((name) => bar[name]).map((name) => {
      const height = Math.max(THINNEST, (0.94 * HEIGHT * bar[name]) / most);
      return html`<rect class=${name} x=${number + 0.08} width="0.84" y=${(top -= height)} height=${height} />`;
    });
  });
  return html`<svg viewBox="0 0 ${bars.length} ${HEIGHT}" preserveAspectRatio="none" aria-hidden="true">${rectangles}</svg>`;
}

function Ticks({ start, end }) {
  const step = stepFor(end - start, TICKS_MAX);
  const ticks = [];
  for (let at = floored(start, step, end) + step; at < end; at += step) {
    const share = (at - start) / (end - start);
    if (share > 0.03 && share < 0.97) ticks.push(html`<span style=${{ left: `${100 * share}%` }}>${tickAt(at, step, !ticks.length)}</span>`);
  }
  return html`<div class="ticks" aria-hidden="true">${ticks}</div>`;
}

/** The day is written at the first tick and at midnight, unless it is today. */
function tickAt(at, step, isFirst) {
  const [clock, day] = time(at, step < SECOND).split(", ").reverse();
  if (step >= DAY) return day ?? "today";
  const shown = step >= MINUTE ? clock.slice(0, 5) : clock;
  return day && (isFirst || clock === "00:00:00") ? `${day}, ${shown}` : shown;
}
