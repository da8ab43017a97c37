// Consumer groups: their offsets, lags and members.

import { NOTHING, about, count, plural, span } from "../format.js";
import { getListing, useRows } from "../listings.js";
import { Ago, Empty, Find, Loaded, Long, Table } from "../parts.js";
import { link } from "../router.js";
import { usePolled } from "../store.js";
import { html, useState } from "../vendor/preact.js";
import { DeadLetters, useDeadLetters } from "./dead_letters.js";
import { UnderWay } from "./jobs.js";

export function Groups({ path: [name] }) {
  return name === undefined ? html`<${All} />` : html`<${Group} name=${name} />`;
}

function All() {
  const [wanted, setWanted] = useState("");
  const groups = useRows((filters, signal) => getListing("v1/groups", { ...filters, waits: 1 }, signal), wanted);
  return html`<div class="heading">
      <h1>Groups</h1>
      <${Find} wanted=${wanted} onFind=${setWanted} />
    </div>
    <${Loaded} from=${groups}>
      ${({ groups: all, contains }) =>
        all.length || contains
          ? html`<${Positions} positions=${all.flatMap(positionsOf)} paging=${groups.paging} />`
          : html`<${Empty} title="No consumer groups yet">
              A group tracks its consumers' offset in a stream. It is created by its first commit or
              lease.
            <//>`}
    <//>`;
}

function Group({ name }) {
  const path = `v1/groups/${encodeURIComponent(name)}`;
  const group = usePolled((signal) => getListing(path, { waits: 1 }, signal), 2_000, [path]);
  return html`<div class="heading"><h1 class="data">${name}</h1></div>
    <${Loaded} from=${group}>
      ${(found) => html`<${Positions} positions=${positionsOf(found)} />
        <${UnderWay} group=${found} />`}
    <//>`;
}

export const positionsOf = ({ name, streams, members = [] }) =>
  streams.map((each) => ({ ...each, group: name, members }));
const byLag = (one, other) => other.lag - one.lag;

/** A position's stream or its global order (`@orders-*`), at an offset if that is given. */
function addressOf({ stream }, offset) {
  if (stream.startsWith("@")) return link(["log"], { streams: stream.slice(1), until: offset });
  return link(offset === undefined ? ["streams", stream] : ["streams", stream, String(offset)]);
}

/** One row for each stream of each group, those furthest behind first. */
export function Positions({ positions, paging }) {
  const most = Math.max(1, positions.reduce((lag, each) => Math.max(lag, each.lag), 0));
  const hasWorkers = positions.some((each) => each.jobs);
  const letters = useDeadLetters(hasWorkers);
  const textOf = (each) => `${each.group} ${each.stream}`;
  return html`<${Long} all=${positions.sort(byLag)} ...${paging} textOf=${textOf}>
    ${(found) => html`<${Rows} positions=${found} most=${most} letters=${hasWorkers && letters} />`}
  <//>`;
}

const Rows = ({ positions, most, letters }) =>
  html`<${Table}
    label="Groups"
    columns=${[
      ["Group"],
      ["Stream"],
      ["Waiting", "number"],
      ["Lag", "number"],
      ["", "wide"],
      ["Offset", "number wide"],
      ...(letters ? [["Dead letters"]] : []),
      ["Committed", "wide"],
      ["Member", "wide"],
    ]}
  >
    ${positions.map(
      (each) => html`<tr key=${`${each.group}/${each.stream}`}>
        <th scope="row"><a href=${link(["groups", each.group])}>${each.group}</a></th>
        <td>
          <a href=${addressOf(each)}>${each.stream}</a>
          ${each.has_lost_records && html`${" "}<${LossMark} />`}
        </td>
        <td class="number"><${Waiting} ms=${each.wait_ms} /></td>
        <td class="number">${each.lag ? count(each.lag) : html`<i>none</i>`}</td>
        <td class="wide"><${Bar} share=${each.lag / most} /></td>
        <td class="number wide">
          ${each.offset == null
            ? NOTHING
            : html`<a href=${addressOf(each, each.offset)}>
                ${count(each.offset)}
              </a>`}
        </td>
        ${letters && html`<td><${DeadLetters} of=${each} found=${letters} /></td>`}
        <td class="wide"><${Ago} at=${each.committed_at} /></td>
        <td class="wide"><${Member} of=${each} /></td>
      </tr>`,
    )}
  <//>`;

const Bar = ({ share }) =>
  html`<svg class="bar" width="80" height="4" aria-hidden="true"><rect width=${80 * share} height="4" /></svg>`;

const LossMark = () =>
  html`<span class="tag level warning" title="Records were removed before this group had processed them.">lost records</span>`;

/** The time since the first unprocessed record became due. */
function Waiting({ ms }) {
  if (ms == null) return NOTHING;
  return ms ? about(ms) : html`<i>none</i>`;
}

function Member({ of: { lease, jobs, members } }) {
  if (members.length) return plural(members.length, "Kafka consumer");
  if (!lease && jobs) return html`workers <small>${countsOf(jobs)}</small>`;
  if (!lease) return html`<i>none</i>`;
  const left = Math.ceil(lease.expires_in_ms / 1000) * 1000;
  return html`<span class="data">${lease.member}</span>${" "}
    <small>${left ? `expires in ${span(left)}` : "expired"}</small>`;
}

/** `3 taken, 1 delayed` */
const countsOf = (jobs) =>
  Object.entries(jobs)
    .filter(([, number]) => number > 0)
    .map(([state, number]) => `${count(number)} ${state}`)
    .join(", ") || "no jobs in progress";
