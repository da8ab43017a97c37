// Consumer groups: their offsets, lags and members.

import { NOTHING, briefList, plural } from "../format.js";
import { getListing, useRows } from "../listings.js";
import { Empty, Find, Loaded, Long, Runbook, Table } from "../parts.js";
import { usePolled } from "../store.js";
import { covers, coversAny, isOnPattern, isSamePartition, numbered, topicOf } from "../topics.js";
import { html, useState } from "../vendor/preact.js";
import { UnderWay } from "./jobs.js";
import { Positions, positionsOf, rowsOf } from "./positions.js";

const PARTITIONS_NAMED = 20;

export function Groups({ path: [name] }) {
  return name === undefined ? html`<${All} />` : html`<${Group} name=${name} />`;
}

function All() {
  const [wanted, setWanted] = useState("");
  const ask = (filters, signal) => getListing("v1/groups", { ...filters, waits: 1, totals: 1, uncommitted: 1 }, signal);
  const groups = useRows(ask, wanted);
  return html`<div class="heading">
      <h1>Groups</h1>
      <${Find} wanted=${wanted} onFind=${setWanted} />
    </div>
    <${Loaded} from=${groups}>
      ${(listing) =>
        listing.groups.length || listing.contains
          ? html`<${Positions} positions=${rowsOf(listing)} paging=${groups.paging} />`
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
      ${(found) => html`<${UnreadPartitions} group=${found} />
        ${found.streams.length
          ? html`<${Positions} positions=${positionsOf(found)} isOfOneGroup />`
          : html`<${Empty} title="No commit yet">This group has Kafka consumers, but has not committed an offset.<//>`}
        ${found.members?.length > 0 && html`<${KafkaMembers} members=${found.members} />`}
        <${UnderWay} group=${found} />`}
    <//>`;
}

function UnreadPartitions({ group }) {
  const partial = group.streams.filter((each) => each.unread_partitions);
  const note = ({ stream, unread_partitions: unread }) =>
    html`<p role="note" class="caution">
      <b>This group does not read ${plural(unread.length, "partition")} of ${topicOf(stream)}:</b>${" "}
      ${briefList(unread, PARTITIONS_NAMED)}. Its lag omits their records. To read them, pass the topic's name and${" "}
      <code>partition="all"</code> to <code>consume</code> or <code>work</code>. <${Runbook} name="group-partitions" />
    </p>`;
  return html`<${Long} all=${partial}>${(shown) => shown.map(note)}<//>`;
}

function KafkaMembers({ members }) {
  const row = ({ id, instance, client, host, partitions }) =>
    html`<tr key=${id}>
      <th scope="row" class="data">${client}</th>
      <td class="data" data-label="Host">${host}</td>
      <td class="data" data-label="Member">${instance ?? id}</td>
      <td class="data" data-label="Partitions">
        ${partitions ? partitions.map(numbered).join(", ") || html`<i>none</i>` : NOTHING}
      </td>
    </tr>`;
  const columns = [["Client"], ["Host"], ["Member"], ["Partitions"]];
  return html`<h2>Kafka consumers</h2>
    <${Long} all=${members}>
      ${(shown) => html`<${Table} label="Kafka consumers" columns=${columns} isStacked>${shown.map(row)}<//>`}
    <//>`;
}

/** The groups of a stream, a topic or a partition. */
export function GroupsOfStream({ stream }) {
  const names = stream.isWhole ? stream.all.map((each) => each.name) : [stream.name];
  const rows = useRows((filters, signal) => positionsIn(stream, names, filters, signal), "");
  return html`<${Loaded} from=${rows}>
    ${({ positions }) =>
      positions.length
        ? html`<${Positions} positions=${positions} paging=${rows.paging} />`
        : html`<${Empty} title="No group reads this ${stream.all.length > names.length ? "partition" : "stream"}">
            A group tracks its consumers' offset. It is created by its first commit or lease.
          <//>`}
  <//>`;
}

/** Return the positions in the partitions `names` and on patterns that cover one, and Kafka's subscribers. */
async function positionsIn(stream, names, filters, signal) {
  const list = async (query) => {
    const listing = await getListing("v1/groups", query, signal);
    return { positions: rowsOf(listing), total: listing.total };
  };
  const [direct, global] = await Promise.all([
    list({ ...filters, streams: stream.name, waits: 1, totals: 1 }),
    list({ global_order: 1, waits: 1 }),
  ]);
  const labelled = (row) => (stream.all.length > 1 && !row.totals ? { ...row, label: numbered(row.stream) } : row);
  const own = direct.positions.filter((each) => covers(stream.name, each.stream)).map(labelled);
  const positions = [...own, ...global.positions.filter((each) => isOnPattern(each) && coversAny(each, names))];
  const omitted = (direct.total ?? own.length) - own.length;
  if (omitted) return { positions, total: positions.length + omitted }; // Groups without a commit come last.
  const listed = new Set(own.map((each) => each.group));
  for (const { group, members, stream: name } of (await list({ stream: numbered(stream.name) })).positions) {
    const isSubscribed = isSamePartition(name, stream.name) && members.length > 0;
    if (isSubscribed && !listed.has(group)) positions.push({ group, members, stream: "" });
  }
  return { positions };
}
