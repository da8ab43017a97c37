// Clients: who has read or written which stream, on all nodes.

import { getForwarded } from "../api.js";
import { NOTHING, capital, count, list, plural, time } from "../format.js";
import { Ago, Empty, Find, Loaded, Long, Table } from "../parts.js";
import { link } from "../router.js";
import { usePolled } from "../store.js";
import { html, useState } from "../vendor/preact.js";

const NAME_CHARS = 40;
const PROTOCOLS = { http: "HTTP", frames: "Frames", kafka: "Kafka" };
const COLUMNS = [
  ["Stream"],
  ["Access"],
  ["Token"],
  ["Client"],
  ["Address", "wide"],
  ["Protocol", "wide"],
  ["Requests", "number wide"],
  ["Errors", "wide"],
  ["Last request"],
];

const textOf = (use) => [use.stream, use.token, use.client, use.address].join(" ");
const keyOf = (use) => [use.stream, use.access, use.token, use.client, use.address, use.protocol].join("\n");
/** By name, so that rows keep their places between refreshes; those without a stream come last. */
const inOrder = (a, b) => !a.stream - !b.stream || keyOf(a).localeCompare(keyOf(b));

async function fetchReport(signal) {
  const report = await getForwarded("v1/clients?all_nodes=1", { signal, timeoutMs: 10_000 });
  report.clients.sort(inOrder);
  return report;
}

export function Clients() {
  const [wanted, setWanted] = useState("");
  const report = usePolled(fetchReport, 10_000, []);
  return html`<div class="heading">
      <h1>Clients</h1>
      <${Find} wanted=${wanted} onFind=${setWanted} />
    </div>
    <${Loaded} from=${report}>
      ${(found) =>
        html`<${Coverage} report=${found} />
          ${found.clients.length
            ? html`<${Long} all=${found.clients} wanted=${wanted} textOf=${textOf}>
                ${(uses) => html`<${Rows} uses=${uses} />`}
              <//>`
            : html`<${Empty} title="No clients yet">A client appears with its first request.<//>`}`}
    <//>`;
}

/** The limits of the list: since when each node has counted, and which nodes are missing. */
function Coverage({ report: { nodes, missed, omitted } }) {
  const periods = nodes.map(
    ({ node, since, dropped }) =>
      `${node} since ${time(since)}${dropped ? ` (${plural(dropped, "older row")} dropped)` : ""}`,
  );
  return html`${missed.map(
      ({ node, reason }) =>
        html`<p class="failure" role="status" key=${node}>The clients of ${node} are missing: ${reason}.</p>`,
    )}
    <p class="hint">
      Counted by ${list(periods)}. Earlier use is unknown.
      ${omitted > 0 && ` Not shown: ${plural(omitted, "older row")}.`}
    </p>`;
}

function StreamName({ name }) {
  if (!name) return NOTHING;
  return name.includes("*") ? name : html`<a href=${link(["streams", name])}>${name}</a>`;
}

const Rows = ({ uses }) =>
  html`<${Table} label="Clients" columns=${COLUMNS}>
    ${uses.map(
      (use) => html`<tr key=${keyOf(use)}>
        <th scope="row"><${StreamName} name=${use.stream} /></th>
        <td>${capital(use.access)}</td>
        <td>${use.token}</td>
        <td title=${use.client}>${shortened(use.client) || NOTHING}</td>
        <td class="data wide">${use.address}</td>
        <td class="wide" title="At ${list(use.nodes)}">${PROTOCOLS[use.protocol]}</td>
        <td class="number wide">${count(use.requests)}</td>
        <td class="wide">${use.errors ? `${count(use.errors)}, last ${use.last_error}` : NOTHING}</td>
        <td><${Ago} at=${use.last_at} /></td>
      </tr>`,
    )}
  <//>`;

const shortened = (name) => (name.length > NAME_CHARS ? `${name.slice(0, NAME_CHARS)}…` : name);
