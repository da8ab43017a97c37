// The table of groups' positions: waiting times, lags, offsets and members.

import { NOTHING, about, briefList, count, plural, span } from "../format.js";
import { Ago, Long, Table } from "../parts.js";
import { link, recordLink } from "../router.js";
import { isOnPattern, numbered, topicOf } from "../topics.js";
import { html } from "../vendor/preact.js";
import { DeadLetters, useDeadLetters } from "./dead_letters.js";

const MEMBERS_NAMED = 3;

/** Return a group's rows. A Kafka group without a commit has one, whose `stream` is empty. */
export function positionsOf({ name: group, streams, members = [] }) {
  if (!streams.length) return [{ group, members, stream: "" }];
  const topics = new Set(streams.filter((each) => each.stream.includes("@")).map((each) => topicOf(each.stream)));
  return streams.map((each) => {
    const isPartition = topics.has(each.stream) || each.unread_partitions;
    return { ...each, group, members, label: isPartition ? numbered(each.stream) : each.stream };
  });
}

/** Return the rows of a listing of groups, where a topic's `totals` replace its first position. */
export function rowsOf({ groups, totals: byName = {} }) {
  return groups.flatMap(positionsOf).map((row) => {
    const topic = topicOf(row.stream);
    const totals = byName[`${row.group}/${topic}`];
    return totals ? { ...row, ...totals, totals, stream: topic, label: topic, offset: null, lease: null } : row;
  });
}

const { compare } = new Intl.Collator("en", { numeric: true });
/** Whole seconds, or groups that wait for the same record would change places with each poll. */
const secondsOf = (row) => Math.floor((row.wait_ms ?? 0) / 1000);
const byWait = (one, other) =>
  secondsOf(other) - secondsOf(one) ||
  (other.lag ?? 0) - (one.lag ?? 0) ||
  compare(one.group, other.group) ||
  compare(one.stream, other.stream);

/** A position's stream or its global order (`@orders-*`), at an offset if that is given. */
function addressOf(position, offset) {
  const { stream, label } = position;
  if (isOnPattern(position)) return link(["log"], { streams: stream.slice(1), until: offset });
  return offset === undefined ? link(["streams", label]) : recordLink(stream, offset);
}

/** One row for each position, the longest wait first. A position with `totals` stands for a whole topic. */
export function Positions({ positions, paging, isOfOneGroup }) {
  const most = positions.reduce((lag, each) => Math.max(lag, each.lag ?? 0), 1);
  const hasWorkers = positions.some((each) => each.jobs);
  const letters = useDeadLetters(hasWorkers);
  const textOf = (each) => `${each.group} ${each.stream}`;
  const columns = [
    ["Group"],
    ["Stream"],
    ["Waiting", "number"],
    ["Lag", "number"],
    ["", "wide"],
    ["Offset", "number wide"],
    ...(hasWorkers ? [["Dead letters"]] : []),
    ["Committed", "wide"],
    ["Member", "wide"],
  ];
  const row = (each) => html`<${Row} key=${textOf(each)} position=${each} most=${most} letters=${hasWorkers && letters} />`;
  return html`<${Long} all=${positions.sort(byWait)} ...${paging} textOf=${textOf}>
    ${(found) => html`<${Table} label="Groups" isTight=${hasWorkers && !isOfOneGroup} columns=${columns} isStacked=${isOfOneGroup}>${found.map(row)}<//>`}
  <//>`;
}

function Row({ position, most, letters }) {
  const { group, stream, lag, offset } = position;
  return html`<tr>
    <th scope="row"><a href=${link(["groups", group])}>${group}</a></th>
    <td data-label="Stream">${stream ? html`<${StreamName} position=${position} />` : html`<i>no commit yet</i>`}</td>
    <td data-label="Waiting" class="number"><${Waiting} ms=${position.wait_ms} /></td>
    <td data-label="Lag" class="number">${lag === 0 ? html`<i>none</i>` : count(lag)}</td>
    <td class="wide"><${Bar} share=${(lag ?? 0) / most} /></td>
    <td data-label="Offset" class="number wide">
      ${offset == null ? NOTHING : html`<a href=${addressOf(position, offset)}>${count(offset)}</a>`}
    </td>
    ${letters && html`<td data-label="Dead letters"><${DeadLetters} of=${position} found=${letters} /></td>`}
    <td data-label="Committed" class="wide"><${Ago} at=${position.committed_at} /></td>
    <td data-label="Member" class="wide member"><${Member} of=${position} /></td>
  </tr>`;
}

function StreamName({ position }) {
  const { label, totals, has_lost_records, unread_partitions: unread } = position;
  return html`<a href=${addressOf(position)}>${label}</a>
    ${totals && html`${" "}<span class="scope">${plural(totals.partitions, "partition")}</span>`}
    ${has_lost_records && html`${" "}<${LossMark} />`}
    ${unread && html`${" "}<span class="tag level warning">${plural(unread.length, "unread partition")}</span>`}`;
}

const Bar = ({ share }) =>
  html`<svg class="bar" width="80" height="4" aria-hidden="true"><rect width=${80 * share} height="4" /></svg>`;

const LossMark = () =>
  html`<span class="tag level warning" title="Records were removed before this group had processed them.">lost records</span>`;

/** The time since the first unprocessed record became due. */
function Waiting({ ms }) {
  if (ms == null) return NOTHING;
  return ms ? about(ms) : html`<i>none</i>`;
}

/** Return the Kafka members to which a row's partitions are assigned. */
function ownersOf({ stream, totals, members }) {
  const isInRow = (name) => (totals ? topicOf(name) : name) === stream;
  return members.filter((member) => member.partitions?.some(isInRow));
}

function Member({ of: position }) {
  const { lease, jobs, members, totals } = position;
  const owners = ownersOf(position);
  if (owners.length === 1) {
    const [{ id, instance, client, host }] = owners;
    return html`<span class="data">${instance ?? id}</span> <small>Kafka consumer ${client} at ${host}</small>`;
  }
  if (owners.length) return plural(owners.length, "Kafka consumer");
  if (members.length) return html`${plural(members.length, "Kafka consumer")} <small>in the group</small>`;
  if (totals?.holders.length) return html`<span class="data">${briefList(totals.holders, MEMBERS_NAMED)}</span>`;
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
