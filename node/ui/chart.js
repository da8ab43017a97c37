// Charts over time, and small lines beside a figure.

import { NOTHING, time } from "./format.js";
import { html, useEffect, useRef, useState } from "./vendor/preact.js";
import uPlot from "./vendor/uplot.js";

const HEIGHT = 132;
const POINT = 5;
const LATELY = 3; // Nodes that were polled slightly later have slightly newer samples.
const SHORTEST_S = 300;
const WHOLE_S = [60, 120, 300, 600];
const STEP_S = 4; // Nodes measure every 2 s, each at its own moments.

/**
 * A chart with its newest figures above it; under the pointer it shows those of that moment.
 *
 * `lines`: `{label, colour, samples, value}`, where `value` takes a sample. `format` writes a figure.
 * A line with `isOutdated` has no newest figure. With `isSparse`, only moments with activity have a figure,
 * so the newest one stays until there is another.
 */
export function Chart({ title, lines, format, isSparse }) {
  const element = useRef();
  const plot = useRef();
  const [at, setAt] = useState(null);
  const data = align(lines);
  const isPointed = at != null && at < data[0].length;
  const newestAt = lines.map((line, place) => {
    const last = line.isOutdated ? -1 : data[place + 1].findLastIndex((each) => each != null);
    return isSparse || isLately(last, data) ? last : -1;
  });
  const latest = Math.max(...newestAt);
  const labels = lines.map((line) => line.label).join();

  useEffect(() => {
    const make = () => {
      plot.current?.destroy();
      const width = element.current.clientWidth;
      plot.current = new uPlot(options(width, lines, format, setAt), align(lines), element.current);
    };
    make();
    const resized = new ResizeObserver(([entry]) =>
      plot.current.setSize({ width: entry.contentRect.width, height: HEIGHT }),
    );
    resized.observe(element.current);
    const system = matchMedia("(prefers-color-scheme: dark)");
    system.addEventListener("change", make);
    addEventListener("colours", make);
    return () => {
      resized.disconnect();
      system.removeEventListener("change", make);
      removeEventListener("colours", make);
      plot.current.destroy();
    };
  }, [labels]);
  useEffect(() => plot.current.setData(data));

  return html`<figure class="chart">
    <figcaption>
      <span class="label">${title}</span>
      ${isPointed && html`<span class="hint">${time(data[0][at] * 1000)}</span>`}
      ${!isPointed && latest >= 0 && !isLately(latest, data) &&
      html`<span class="hint">last at ${time(data[0][latest] * 1000)}</span>`}
      <span class="legend">
        ${lines.map((line, place) => {
          const value = data[place + 1][isPointed ? at : newestAt[place]];
          return html`<span>
            <i class="swatch ${line.colour}"></i>${line.label}${" "}
            <b>${value == null ? NOTHING : format(value)}</b>
          </span>`;
        })}
      </span>
    </figcaption>
    <div ref=${element} aria-hidden="true"></div>
  </figure>`;
}

const isLately = (position, [moments]) => position >= moments.length - LATELY;

/** Return times and each line's values at them, the largest within each step. */
function align(lines) {
  const rows = new Map();
  lines.forEach(({ samples, value }, place) => {
    for (const sample of samples) {
      const moment = Math.floor(sample.at / 1000 / STEP_S) * STEP_S;
      if (!rows.has(moment)) rows.set(moment, lines.map(() => null));
      const row = rows.get(moment);
      const figure = value(sample);
      if (figure != null && !(row[place] > figure)) row[place] = figure;
    }
  });
  const moments = [...rows.keys()].sort((one, other) => one - other);
  return [moments, ...lines.map((_, place) => moments.map((moment) => rows.get(moment)[place]))];
}

function options(width, lines, format, setAt) {
  const axis = {
    stroke: colour("--ink-3"),
    font: "11px Geist, system-ui",
    grid: { stroke: colour("--line"), width: 1 },
    ticks: { show: false },
  };
  return {
    width,
    height: HEIGHT,
    padding: [8, 14, 0, 0],
    legend: { show: false },
    cursor: {
      y: false,
      sync: { key: "time" },
      drag: { x: false },
      points: { size: 6 },
    },
    hooks: { setCursor: [(plot) => setAt(plot.cursor.idx)] },
    scales: {
      x: { range: (_, first, last) => [Math.min(first, last - SHORTEST_S), last] },
      y: { range: (_, low, high) => [0, Math.max(high * 1.15, 1)] },
    },
    axes: [
      { ...axis, grid: { show: false }, size: 22, space: 60, incrs: WHOLE_S, values: (_, all) => all.map(minute) },
      { ...axis, size: 64, space: 34, values: (_, all) => all.map((value) => value && format(value)) },
    ],
    series: [
      {},
      ...lines.map((line) => ({
        stroke: colour(`--${line.colour}`),
        width: 1.5,
        spanGaps: false,
        points: { show: false, filter: pointsAtGaps, size: POINT, fill: colour(`--${line.colour}`) },
        fill: lines.length === 1 ? colour(`--${line.colour}`, 0.08) : undefined,
      })),
    ],
  };
}

/** Return the positions of the values that are next to a gap: alone, they would have no line. */
function pointsAtGaps(plot, series) {
  const values = plot.data[series];
  const isAtGap = (at) => values[at] != null && (values[at - 1] === null || values[at + 1] === null);
  return [...values.keys()].filter(isAtGap);
}

const minute = (seconds) => time(seconds * 1000).slice(-8, -3);

/** Resolve a CSS colour variable: a canvas cannot use variables. */
function colour(name, alpha = 1) {
  const probe = document.createElement("i");
  probe.style.color = `color-mix(in srgb, var(${name}) ${alpha * 100}%, transparent)`;
  document.body.append(probe);
  const found = getComputedStyle(probe).color;
  probe.remove();
  return found;
}

/** A small line without axes. */
export function Spark({ values, label }) {
  const most = Math.max(...values, 1);
  const points = values.map((value, place) => {
    const x = values.length > 1 ? (place / (values.length - 1)) * 80 : 0;
    return `${x.toFixed(1)},${(17 - (value / most) * 15).toFixed(1)}`;
  });
  return html`<svg class="spark" viewBox="0 0 80 18" width="80" height="18" role="img" aria-label=${label}>
    <polyline points=${points.join(" ")} />
  </svg>`;
}
