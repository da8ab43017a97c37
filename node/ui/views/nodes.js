// One node: what is known of it, and what administrators do to it.

import { send } from "../api.js";
import { NOTHING, ago, plural, size, word } from "../format.js";
import { ForAdmins, useCluster } from "../live.js";
import { Dialog, Field } from "../parts.js";
import { html, useState } from "../vendor/preact.js";
import { isHeard, without } from "../verdict.js";

const PATIENCE_MS = 50_000; // A new node fetches a copy of everything first.

const memberPath = (id) => `v1/cluster/members/${encodeURIComponent(id)}`;

export function ManageNode({ id, onClose }) {
  const cluster = useCluster();
  const [Step, setStep] = useState(null);
  const node = cluster.nodes.find((each) => each.id === id);
  if (!node) return null;
  if (Step) return html`<${Step} key=${Step.name} node=${node} cluster=${cluster} onClose=${onClose} />`;
  const actions = [
    [Lead, "Make leader", node.id !== cluster.leader && node.role === "voter" && !node.drained],
    [Drain, "Drain", !node.drained && cluster.nodes.length > 1],
    [Undrain, "Undrain", node.drained],
    [Remove, "Remove", cluster.nodes.length > 1],
  ];
  return html`<${Dialog} title=${id} onClose=${onClose}>
    <dl class="facts">
      <dt>Client address</dt>
      <dd>${node.http ? html`<a href="${node.http}/">${node.http}</a>` : NOTHING}</dd>
      <dt>Raft address</dt>
      <dd>${node.raft}</dd>
      <dt>Started</dt>
      <dd>${node.uptime_ms == null ? NOTHING : ago(Date.now() - node.uptime_ms)}</dd>
      <dt>Disk</dt>
      <dd>${size(node.disk_free_bytes)} free of ${size(node.disk_bytes)}</dd>
    </dl>
    <${ForAdmins}>
      <div class="choices">
        ${actions.map(
          ([step, text, isPossible]) =>
            isPossible && html`<button type="button" onClick=${() => setStep(() => step)}>${text}</button>`,
        )}
      </div>
    <//>
  <//>`;
}

function Lead({ node, cluster, onClose }) {
  const act = async () => {
    await send("POST", "v1/cluster/leader", { node: node.id });
    return `${node.id} is the leader.`;
  };
  return html`<${Dialog} title="Make ${node.id} the leader" verb="Make leader" act=${act} onClose=${onClose}>
    <p>
      ${cluster.leader ?? "The leader"} transfers leadership to ${node.id}. Appends pause briefly;
      none is lost or refused.
    </p>
  <//>`;
}

function Drain({ node, cluster, onClose }) {
  const act = async () => {
    await send("PUT", `${memberPath(node.id)}/drain`);
    return `${node.id} is drained.`;
  };
  return html`<${Dialog} title="Drain ${node.id}" verb="Drain" act=${act} onClose=${onClose}>
    <p>
      ${node.id === cluster.leader
        ? `${node.id} transfers leadership, and will not become the leader`
        : `${node.id} will not become the leader`}
      ${" "}until you undrain it, even after a restart. It keeps its replica and serves reads.
    </p>
    <p>If you stop it afterwards: ${without(node.id, cluster, { isRemoved: false })}</p>
  <//>`;
}

function Undrain({ node, onClose }) {
  const act = async () => {
    await send("DELETE", `${memberPath(node.id)}/drain`);
    return `${node.id} can become the leader again.`;
  };
  return html`<${Dialog} title="Undrain ${node.id}" verb="Undrain" act=${act} onClose=${onClose}>
    <p>${node.id} can become the leader again. The current leader does not change.</p>
  <//>`;
}

function Remove({ node, cluster, onClose }) {
  const act = async () => {
    await send("DELETE", memberPath(node.id));
    return `${node.id} was removed.`;
  };
  return html`<${Dialog} title="Remove ${node.id}" verb="Remove" isDanger act=${act} onClose=${onClose}>
    <p>
      ${node.id} leaves the cluster permanently. ${without(node.id, cluster, { isRemoved: true })}
      ${node.id === cluster.leader && " Another node becomes the leader."}
    </p>
    <p>
      ${isHeard(node, cluster)
        ? "Its process keeps running but serves no requests: stop it afterwards. Its data stays on its disk."
        : "It is unreachable. If it comes back, it will be refused."}
    </p>
  <//>`;
}

export function AddNode({ onClose }) {
  const { nodes } = useCluster();
  const [id, setId] = useState(`n${nodes.length + 1}`);
  const [raft, setRaft] = useState("");
  const [chosen, setRole] = useState();
  const role = chosen ?? nodes.find((node) => node.id === id)?.role ?? "voter";
  const voters = nodes.filter((node) => node.role === "voter").length + (role === "voter");
  const act = async () => {
    const path = `v1/cluster/members?timeout_ms=${PATIENCE_MS}`;
    await send("POST", path, { id, raft, role: chosen });
    return `${id} joined the cluster.`;
  };
  const known = nodes.map((node) => `${node.id}=${node.raft}`).join(",");
  return html`<${Dialog}
    title="Add a node"
    verb="Add"
    act=${act}
    isReady=${id && raft}
    onClose=${onClose}
  >
    <${Field} label="Name">
      <input required value=${id} onInput=${(event) => setId(event.target.value)} />
    <//>
    <${Field} label="Raft address" hint="Host and port, as in 10.0.0.4:9101">
      <input required value=${raft} onInput=${(event) => setRaft(event.target.value)} />
    <//>
    <${Field} label="Role">
      <select value=${role} onChange=${(event) => setRole(event.target.value)}>
        <option value="voter">Voter: counts towards the quorum, and can become the leader</option>
        <option value="learner">Learner: holds a replica and serves reads</option>
      </select>
    <//>
    <p>
      It first copies all data. Then ${plural(voters, "node")} vote, and
      ${" "}${voters > 2 ? word(Math.ceil(voters / 2) - 1) : "none"} can fail without an outage.
      ${voters % 2 === 0 && " An even number of voters tolerates no more failures than one voter fewer."}
    </p>
    <p>Start it before you add it:</p>
    <pre class="code">
cute node --join --id ${id} --raft ${raft || "HOST:PORT"} --cluster ${known},${id}=${raft || "HOST:PORT"} …</pre
    >
  <//>`;
}
