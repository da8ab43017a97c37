// The cluster as a picture: the leader, and the nodes that it replicates to.

import { NOTHING, about, count, ms, plural, rate, size } from "../format.js";
import { currentSample } from "../live.js";
import { Dot } from "../parts.js";
import { html, useState } from "../vendor/preact.js";
import { isHeard } from "../verdict.js";
import { ManageNode } from "./nodes.js";

export function Picture({ cluster, members, isOld }) {
  const [dialog, setDialog] = useState(null);
  const close = () => setDialog(null);
  const nodes = cluster.nodes.map((node, place) => ({
    ...node,
    colour: `node-${(place % 7) + 1}`,
    isHeard: isHeard(node, cluster),
    isFenced: Boolean(cluster.fenced_by) && node.id === cluster.node,
    has: (...codes) => cluster.findings?.some((each) => each.node === node.id && codes.includes(each.code)),
    level: cluster.findings?.some((each) => each.node === node.id) ? "warn" : "good",
    lag: lagOf(node, cluster, members),
    reads: currentSample(members.get(node.id))?.reads_per_s,
  }));
  const leader = nodes.find((node) => node.id === cluster.leader);
  const open = (node) => () =>
    setDialog(html`<${ManageNode} id=${node.id} onClose=${close} />`);
  return html`<section class="picture ${isOld ? "old" : ""}" aria-label="Nodes">
    <div class="leading">
      ${leader
        ? html`<${Node} node=${leader} isLeader term=${cluster.term} onOpen=${open(leader)} />`
        : html`<div class="node nobody"><strong>No leader</strong>term ${cluster.term}</div>`}
    </div>
    <ul class="following">
      ${nodes
        .filter((node) => node !== leader)
        .map(
          (node) =>
            html`<li key=${node.id} class=${leader && node.isHeard ? "linked" : "lost"}>
              <${Node} node=${node} onOpen=${open(node)} />
            </li>`,
        )}
    </ul>
    ${dialog}
  </section>`;
}

/** A node's replication lag, which only the leader knows. */
function lagOf(node, cluster, members) {
  // The page's own node is asked more often than the others.
  const view = cluster.node === cluster.leader ? cluster : members.get(cluster.leader)?.cluster;
  if (!view || view.leader !== cluster.leader || node.id === cluster.leader) return null;
  const seen = view.nodes.find((each) => each.id === node.id);
  if (seen?.match_index == null) return null;
  if (!seen.match_index && !seen.connected) return null; // It has never reported to this leader.
  const entries = Math.max(0, view.commit_index - seen.match_index);
  return { entries, ms: seen.behind_ms, bytes: seen.behind_bytes };
}

function Node({ node, isLeader, term, onOpen }) {
  return html`<article class="node ${isLeader ? "leader" : ""}" data-node=${node.id}>
    <header>
      <i class="swatch ${node.colour}"></i>
      <h2>${node.id}</h2>
      <span class="role">${roleOf(node, isLeader)}</span>
      <button type="button" class="quiet" onClick=${onOpen} aria-label="Manage ${node.id}">
        Manage
      </button>
    </header>
    <dl>
      ${isLeader
        ? html`<${Fact} name="Term">${count(term)}<//>`
        : html`<${Fact} name="Lag">${lagText(node)}<//>`}
      <${Fact} name="Reads">${node.reads == null ? NOTHING : rate(node.reads)}<//>
      <${Fact} name="Disk free" alarm=${node.has("appends_refused", "disk_short", "disk_soon")}>
        ${size(node.disk_free_bytes)}
      <//>
      <${Fact} name="Clock" alarm=${node.has("clock_off")}>
        ${signed(node.clock_offset_ms)}
      <//>
      <${Fact} name="Fsync p99" alarm=${node.has("slow_disk", "hung_disk")}>${ms(node.fsync_p99_ms)}<//>
      <${Fact} name="Uptime">${node.uptime_ms == null ? NOTHING : about(node.uptime_ms)}<//>
      <${Fact} name="Version">${node.version ?? NOTHING}<//>
    </dl>
    ${node.catch_up && html`<${CatchUp} ...${node.catch_up} />`}
  </article>`;
}

function CatchUp({ fetched_bytes: fetched, total_bytes: total, remaining_ms: remaining }) {
  const isFetched = fetched >= total;
  const hasEstimate = !isFetched && remaining != null;
  return html`<label class="catch-up">
    <span>
      Catching up: ${size(fetched)} of ${size(total)}${hasEstimate && `, about ${timeLeft(remaining)} left`}
    </span>
    <progress value=${isFetched ? 1 : fetched / total}></progress>
  </label>`;
}

/** A duration in a unit that is fine enough for an estimate: `90 minutes`, not `1 hour`. */
function timeLeft(milliseconds) {
  const seconds = Math.max(1, Math.round(milliseconds / 1_000));
  if (seconds < 120) return plural(seconds, "second");
  if (seconds < 7_200) return plural(Math.round(seconds / 60), "minute");
  return plural(Math.round(seconds / 3_600), "hour");
}

const Fact = ({ name, alarm, children }) =>
  html`<div class=${alarm ? "alarm" : ""}>
    <dt>${name}</dt>
    <dd>${children}</dd>
  </div>`;

function roleOf(node, isLeader) {
  if (!node.isHeard) return html`<${Dot} level="bad" />Unreachable`;
  if (node.isFenced) return html`<${Dot} level="bad" />Fenced`;
  if (isLeader) return html`<${Dot} level=${node.level} />Leader`;
  return html`<${Dot} level=${node.level} />${node.role === "learner" ? "Learner" : "Follower"}
    ${node.drained && ", drained"}`;
}

/** Time and bytes, for a learner and for a voter that has fallen behind; else entries. */
function lagText({ lag, role, isHeard }) {
  if (lag?.ms != null && (role === "learner" || lag.ms >= 1_000)) {
    return html`${lag.ms < 1_000 ? `${lag.ms} ms` : about(lag.ms)}<br />${size(lag.bytes)}`;
  }
  if (!isHeard || lag == null) return NOTHING;
  return lag.entries === 0 ? "none" : plural(lag.entries, "entry", "entries");
}

function signed(offset) {
  if (offset == null) return NOTHING;
  return `${offset > 0 ? "+" : offset < 0 ? "−" : "±"}${count(Math.abs(offset))} ms`;
}
