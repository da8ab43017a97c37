// The frame of a list of records: its headings, and the progress of the search.

import { plural } from "../format.js";
import { Empty } from "../parts.js";
import { html } from "../vendor/preact.js";

const hasKeys = (records) => records.some((record) => record.key != null || record.key_b64 != null);

/** The classes that give a list of `records` its columns; one that would be empty is left out. */
export const layoutOf = (records) => `${records[0]?.stream ? "log" : ""} ${hasKeys(records) ? "" : "keyless"}`;

/** The headings above `records` of one stream or its partitions; with `isLog` of the global order. */
export function Columns({ isLog, records }) {
  const first = isLog ? ["Index", "Stream"] : records[0].stream ? ["Offset", "Partition"] : ["Offset"];
  const names = [...first, "Time", ...(hasKeys(records) ? ["Key"] : []), "Value"];
  return html`<div class="columns ${layoutOf(records)}">${names.map((name) => html`<span>${name}</span>`)}</div>`;
}

/** `found`: `{records, isBusy, problem, more}`. The children say that there is no record at all. */
export function Outcome({ found: { records, isBusy, problem, more }, children }) {
  const isEmpty = !records.length && !problem;
  if (isEmpty && isBusy) return html`<${Empty} title="Searching …" />`;
  if (isEmpty && !more) return html`<${Empty} title="No records">${children}<//>`;
  const isWhole = !(more || isBusy || problem);
  return html`${isEmpty &&
    html`<${Empty} title="Nothing so far">The search has paused: there are more records to scan.<//>`}
    <p>
      ${(more || isBusy) &&
      html`<button type="button" disabled=${isBusy} onClick=${more}>
          ${isBusy ? "Searching …" : isEmpty ? "Continue searching" : "More"}
        </button>${" "}`}
      ${records.length > 0 &&
      html`<small>${plural(records.length, "record")}${isWhole ? " in total." : " so far."}</small>`}
    </p>`;
}
