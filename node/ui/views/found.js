// The frame of a list of records: its headings, and the progress of the search.

import { plural } from "../format.js";
import { Empty } from "../parts.js";
import { html } from "../vendor/preact.js";

/** The headings above rows of one stream, with `isLog` of the global order, with `isTopic` of all partitions. */
export const Columns = ({ isLog, isTopic }) =>
  html`<div class=${isLog || isTopic ? "columns log" : "columns"}>
    ${(isLog ? ["Index", "Stream"] : isTopic ? ["Offset", "Partition"] : ["Offset"]).concat("Time", "Key", "Value").map((name) => html`<span>${name}</span>`)}
  </div>`;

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
