// Workers: a group's jobs in progress.

import { get } from "../api.js";
import { NOTHING, about, count } from "../format.js";
import { Ago, Loaded, Table } from "../parts.js";
import { recordLink } from "../router.js";
import { usePolled } from "../store.js";
import { html, useState } from "../vendor/preact.js";

const FIRST = 100;
const MOST = 10_000; // The most that a node returns in one response.

/** The records of each stream that the group's workers have reached and not finished. */
export const UnderWay = ({ group }) =>
  group.streams
    .filter((each) => Object.values(each.jobs ?? {}).some(Boolean))
    .slice(0, FIRST)
    .map((each) => html`<${OfStream} key=${each.stream} group=${group.name} stream=${each.stream} />`);

function OfStream({ group, stream }) {
  const [limit, setLimit] = useState(FIRST);
  const path = `v1/groups/${encodeURIComponent(group)}/streams/${encodeURIComponent(stream)}/jobs`;
  const ask = (signal) => get(`${path}?limit=${limit}`, { signal });
  return html`<${Loaded} from=${usePolled(ask, 2_000, [path, limit])}>
    ${({ jobs, next_offset: next }) =>
      jobs.length > 0 &&
      html`<h2>In progress in ${stream}</h2>
        <${Jobs} stream=${stream} jobs=${jobs} />
        ${next != null &&
        html`<p class="rest">
          Showing the first ${count(jobs.length)}.
          ${limit < MOST
            ? html`<button type="button" onClick=${() => setLimit(10 * limit)}>Show more</button>`
            : html`To list all: <code>cute group show ${group}</code>`}
        </p>`}`}
  <//>`;
}

const Jobs = ({ stream, jobs }) =>
  html`<${Table}
    label="Jobs in progress"
    columns=${[["Record", "number"], ["State"], ["Worker"], ["Since"], ["Attempts", "number"]]}
  >
    ${jobs.map(
      (job) => html`<tr key=${job.offset}>
        <th scope="row" class="number">
          <a href=${recordLink(stream, job.offset)}>${count(job.offset)}</a>
        </th>
        <td>${stateOf(job)}</td>
        <td class="data">${job.member ?? NOTHING}</td>
        <td><${Ago} at=${job.taken_at} /></td>
        <td class="number">${count(job.attempts)}</td>
      </tr>`,
    )}
  <//>`;

/** The product's own words: docs/workers.md. */
function stateOf({ state, free_in_ms: left }) {
  if (state === "blocked") return html`<span title="Blocked by an earlier job with the same key">blocked</span>`;
  return left ? `${state}, ${about(left)} left` : state;
}
