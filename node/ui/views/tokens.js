// Tokens: who may do what. A secret is shown once, to its creator.

import { get, send } from "../api.js";
import { NOTHING, capital, time } from "../format.js";
import { ForAdmins } from "../live.js";
import { Copy, Dialog, Empty, Field, Find, Loaded, Long, Table } from "../parts.js";
import { usePolled } from "../store.js";
import { html, useState } from "../vendor/preact.js";

const ROLES = {
  read: "reads, searches and follows",
  write: "also appends, commits and creates streams",
  admin: "has all permissions",
};
const DAY_MS = 86_400_000;
const LIVES = { 30: "30 days", 90: "90 days", 365: "a year", "": "until it is revoked" };

export function Tokens() {
  const [dialog, setDialog] = useState(null);
  const [wanted, setWanted] = useState("");
  const tokens = usePolled((signal) => get("v1/tokens", { signal }), 5_000, []);
  const close = () => setDialog(null);
  const revoke = (token) => () => setDialog(html`<${Revoke} token=${token} onClose=${close} />`);
  const create = () => setDialog(html`<${Create} onClose=${close} />`);
  return html`<div class="heading">
      <h1>Tokens</h1>
      <${Find} wanted=${wanted} onFind=${setWanted} />
      <${ForAdmins}><button type="button" class="main" onClick=${create}>Create a token</button><//>
    </div>
    <${Loaded} from=${tokens}>
      ${({ tokens: all }) =>
        all.length
          ? html`<${Long} all=${all} wanted=${wanted} textOf=${(token) => token.name}>
              ${(found) => html`<${Rows} tokens=${found} revoke=${revoke} />`}
            <//>`
          : html`<${Empty} title="No tokens yet">
              A token grants a program or a person specific permissions. Nodes require one when they
              have a root token.
            <//>`}
    <//>
    ${dialog}`;
}

const Rows = ({ tokens, revoke }) =>
  html`<${Table}
    label="Tokens"
    columns=${[["Name"], ["Role"], ["Streams"], ["Groups", "wide"], ["Expires", "wide"], [""]]}
  >
    ${tokens.map(
      (token) => html`<tr key=${token.name}>
        <th scope="row">${token.name}</th>
        <td>${capital(token.role)}</td>
        <td class="data">${token.streams.join(" ")}</td>
        <td class="data wide">${token.groups.join(" ")}</td>
        <td class="wide">${token.expires_at === null ? NOTHING : time(token.expires_at)}</td>
        <td class="number">
          <button type="button" class="quiet" onClick=${revoke(token)}>Revoke</button>
        </td>
      </tr>`,
    )}
  <//>`;

function Create({ onClose }) {
  const [given, setGiven] = useState({ name: "", role: "read", streams: "*", days: "90" });
  // A token for some streams gets no access to other teams' groups unless its creator types that.
  const groups = given.groups ?? (given.streams.trim() === "*" ? "*" : "");
  const [secret, setSecret] = useState(null);
  const set = (field) => (event) => setGiven({ ...given, [field]: event.target.value });
  if (secret !== null) {
    return html`<${Dialog} key="made" title="The token ${given.name}" onClose=${onClose}>
      <p>Save it now: it is not shown again, and no node stores it.</p>
      <pre class="code">${secret}</pre>
      <div><${Copy} text=${secret} label="Copy the token" /></div>
    <//>`;
  }
  const act = async () => {
    const { name, role, days } = given;
    const patterns = (text) => text.split(/[\s,]+/).filter(Boolean);
    const body = { name, role, expires_in_ms: days ? days * DAY_MS : null };
    if (role !== "admin") {
      body.streams = patterns(given.streams);
      body.groups = patterns(groups);
    }
    setSecret((await send("POST", "v1/tokens", body)).token);
  };
  return html`<${Dialog}
    title="Create a token"
    verb="Create"
    act=${act}
    isReady=${given.name}
    onClose=${onClose}
  >
    <${Field} label="Name" hint="Who or what will use it">
      <input required value=${given.name} onInput=${set("name")} />
    <//>
    <${Field} label="Role">
      <select value=${given.role} onChange=${set("role")}>
        ${Object.entries(ROLES).map(
          ([role, does]) => html`<option value=${role}>${capital(role)}: ${does}</option>`,
        )}
      </select>
    <//>
    ${given.role !== "admin" &&
    html`<div class="pair">
      <${Field} label="Streams" hint="Names; * is a wildcard">
        <input required value=${given.streams} onInput=${set("streams")} />
      <//>
      <${Field} label="Groups" hint="Groups and producer names; empty: none">
        <input value=${groups} onInput=${set("groups")} />
      <//>
    </div>`}
    <${Field} label="Valid for">
      <select value=${given.days} onChange=${set("days")}>
        ${Object.entries(LIVES).map(([days, text]) => html`<option value=${days}>${text}</option>`)}
      </select>
    <//>
  <//>`;
}

function Revoke({ token, onClose }) {
  const act = async () => {
    await send("DELETE", `v1/tokens/${encodeURIComponent(token.name)}`);
    return `${token.name} was revoked.`;
  };
  return html`<${Dialog}
    title="Revoke ${token.name}"
    verb="Revoke"
    isDanger
    act=${act}
    onClose=${onClose}
  >
    <p>
      Requests with this token will be refused, including on open connections. This cannot be undone;
      a new token with the same name has a different secret.
    </p>
  <//>`;
}
