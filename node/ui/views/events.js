// The nodes' most recent log lines.

import { hasToken } from "../api.js";
import { about, capital, count, ms, size } from "../format.js";
import { useMembers } from "../live.js";
import { Dot, Empty, Long, Runbook, Time } from "../parts.js";
import { html, useState } from "../vendor/preact.js";

const OVER = /^over: /;
const FINDING = /^(down|needs attention|note): (\w+)$/;
const RETENTION = "retention removed records";
const OF_CLIENTS = ["refused an append", "slow request", "group rebalanced"];
const NAMED_STREAMS = 5;
const LEVELS = { info: "wait", warning: "warn", error: "bad", critical: "bad" };

const UNITS = [
  [/_bytes$/, size],
  [/_ms$/, about],
  [/_s$/, (seconds) => about(seconds * 1_000)],
];

/** A log field in readable form: `for_s: 90` is `["for", "1 minute"]`. */
export function said(name, value) {
  if (name === "untold") return ["suppressed lines", count(value)];
  if (name === "duration_ms") return ["duration", ms(value)];
  const [unit, write] = UNITS.find(([end]) => end.test(name)) ?? [/$/, count];
  const text = (each) => {
    if (typeof each === "number") return write(each);
    if (Array.isArray(each)) return each.length ? each.map(text).join(", ") : "none";
    if (each === null || typeof each !== "object") return String(each ?? "none");
    return Object.entries(each).map(([key, part]) => `${key} ${text(part)}`).join(", ");
  };
  return [name.replace(unit, "").replaceAll("_", " "), text(value)];
}

/**
 * Return the lines of all nodes, the newest first.
 *
 * Each node logs an ongoing problem once a minute. The repeats are merged into one line, at the time
 * of the first, with the latest facts and all `nodes` that report it.
 */
export function merged(members) {
  const lines = [...members].flatMap(([node, { events }]) =>
    events.map((event) => ({ ...event, nodes: [node] })),
  );
  const shown = [];
  const told = new Map();
  for (const line of lines.sort((one, other) => one.at - other.at)) {
    const trouble = `${line.event.replace(OVER, "")}/${line.facts.node}`;
    const before = told.get(trouble);
    if (line.facts.runbook && before?.event === line.event) {
      before.facts = line.facts;
      before.nodes = [...new Set([...before.nodes, ...line.nodes])].sort();
      continue;
    }
    if (line.facts.runbook) told.set(trouble, line);
    shown.push(line);
  }
  return shown.reverse();
}

/** Replace all lines about retention by one, at the time of the newest. */
export function summarized(lines) {
  const routine = lines.filter((line) => line.event === RETENTION);
  if (routine.length < 2) return lines;
  const streams = [...new Set(routine.map((line) => line.facts.stream))];
  const rest = streams.splice(NAMED_STREAMS).length;
  const summary = {
    ...routine[0],
    nodes: [...new Set(routine.flatMap((line) => line.nodes))].sort(),
    facts: { streams: streams.join(", ") + (rest ? ` and ${count(rest)} more` : ""), times: routine.length },
  };
  return lines.flatMap((line) => (line === routine[0] ? [summary] : line.event === RETENTION ? [] : [line]));
}

/** Of each event that clients cause, keep only the newest warning: they would fill a short list. */
export function withFewClientEvents(lines) {
  const kept = OF_CLIENTS.map((event) => lines.find((line) => line.event === event && line.level !== "info"));
  return lines.filter((line) => !OF_CLIENTS.includes(line.event) || kept.includes(line));
}

const FILTERS = {
  all: ["All", summarized],
  bad: ["Warnings and errors", (lines) => lines.filter((line) => line.level !== "info")],
  retention: ["Retention in detail", (lines) => lines.filter((line) => line.event === RETENTION)],
};

export function Events() {
  const [chosen, setChosen] = useState("all");
  const members = useMembers();
  const shown = FILTERS[chosen][1](merged(members));
  return html`<div class="heading">
      <h1>Events</h1>
      <select aria-label="Level" value=${chosen} onChange=${(e) => setChosen(e.target.value)}>
        ${Object.entries(FILTERS).map(([key, [text]]) => html`<option value=${key}>${text}</option>`)}
      </select>
    </div>
    ${members.size
      ? html`<${Long} all=${shown}>${(some) => html`<${Lines} lines=${some} />`}<//>`
      : html`<div class="loading"></div>`}`;
}

export function Lines({ lines }) {
  if (!lines.length && hasToken()) {
    return html`<${Empty} title="No log lines">Only admins see the nodes' logs.<//>`;
  }
  if (!lines.length) {
    return html`<${Empty} title="No events">
      Up to 200 lines of each node's log since it started are shown here.
    <//>`;
  }
  return html`<ol class="lines">
    ${lines.map(
      (line) => html`<li>
        <${Time} at=${line.at} />
        <span class="who">${line.nodes.join(" ")}</span>
        <span>
          <${Dot} level=${LEVELS[line.level] ?? "wait"} />
          ${titleOf(line.event)}
          <${Facts} of=${line.facts} />
        </span>
      </li>`,
    )}
  </ol>`;
}

/** An event in readable form: `over: needs attention: slow_disk` is "Resolved: slow disk". */
export function titleOf(event) {
  const trouble = event.replace(OVER, "");
  const [, severity, code] = trouble.match(FINDING) ?? [];
  const finding = code?.replaceAll("_", " ");
  if (OVER.test(event)) return `Resolved: ${finding ?? trouble}`;
  return capital(finding ? `${severity}: ${finding}` : event);
}

function Facts({ of: { at, runbook, ...facts } }) {
  if (facts.reason) delete facts.waits_for; // the reason repeats it
  const told = Object.entries(facts).map((fact) => said(...fact));
  return html`<small>
    ${told.map(([name, text], number) => html`${number ? " · " : " "}${name} <b>${text}</b>`)}
    ${runbook && html` · <${Runbook} name=${runbook.replace(/^.*\/|\.md$/g, "")} />`}
  </small>`;
}
