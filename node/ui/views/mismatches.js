// The terms of a filter that missed values because of their type, as the nodes report them with each page.

import { html } from "../vendor/preact.js";

/** Return the distinct reports in these lists, any of which may be missing. */
export function mergeMismatches(...lists) {
  const reports = lists.flatMap((reports) => reports ?? []);
  return [...new Map(reports.map((report) => [report.detail, report])).values()];
}

/** A note on the `reports`. With the filter's `groups`, a button passes `onChange` the filter that covers both types. */
export function Mismatches({ reports = [], groups, onChange }) {
  if (!reports.length) return null;
  const remedies = new Map(reports.filter((report) => report.instead).map((report) => [report.term, report.instead]));
  const rewritten = (group) => group.map((term) => remedies.get(term.text) ?? term.text).join(" ");
  return html`<div class="mismatches" role="note">
    ${reports.map((report) => html`<p>Note: ${causeOf(report)}.${!groups && report.instead && ` Filter by ${report.instead}`}</p>`)}
    ${groups &&
    remedies.size > 0 &&
    html`<button type="button" onClick=${() => onChange(groups.map(rewritten).join(" or "))}>
      Use <bdi class="data">${[...remedies.values()].join(" ")}</bdi>
    </button>`}
  </div>`;
}

/** The explanation without its remedy, which is quoted for a shell. */
const causeOf = ({ detail }) => detail.replace(/; (to compare|for both) .*/s, "");
