// All streams, how large they are and how fast they grow.

import { Spark } from "../chart.js";
import { count, size } from "../format.js";
import { useRows } from "../listings.js";
import { ForWriters } from "../live.js";
import { Ago, Empty, Find, Growth, Immutable, Loaded, Long, Table } from "../parts.js";
import { getStreams, useStreams } from "../rates.js";
import { link } from "../router.js";
import { kept, recordCount } from "../settings.js";
import { html, useState } from "../vendor/preact.js";
import { CreateStream } from "./stream_dialogs.js";

/** Number of most recently written streams among which the busiest are sought. */
const CANDIDATES = 500;

const None = ({ children }) =>
  html`<${Empty} title="No streams yet">
    A stream is a named, ordered log of records. From the shell: <code>cute stream create orders</code>
    ${children}
  <//>`;

export function Streams() {
  const [dialog, setDialog] = useState(null);
  const [wanted, setWanted] = useState("");
  const streams = useRows((filters, signal) => getStreams({ ...filters, totals: 1 }, signal), wanted);
  const create = () => setDialog(html`<${CreateStream} onClose=${() => setDialog(null)} />`);
  return html`<div class="heading">
      <h1>Streams</h1>
      <${Find} wanted=${wanted} onFind=${setWanted} />
      <${ForWriters}><button type="button" class="main" onClick=${create}>Create a stream</button><//>
    </div>
    <${Loaded} from=${streams}>
      ${({ streams: all, contains }) =>
        all.length || contains
          ? html`<${Long} all=${all} ...${streams.paging} textOf=${(stream) => stream.name}>
              ${(found) => html`<${StreamTable} label="Streams" streams=${found} />`}
            <//>`
          : html`<${None} />`}
    <//>
    ${dialog}`;
}

const Name = ({ stream }) =>
  html`<th scope="row">
    <a href=${link(["streams", stream.name])}>${stream.name}</a><${Immutable} stream=${stream} />
    ${stream.partitions && html` <span class="scope">${count(stream.partitions.length)} partitions</span>`}
  </th>`;

export const StreamTable = ({ label, streams }) =>
  html`<${Table}
    label=${label}
    columns=${[
      ["Name"],
      ["Records", "number"],
      ["Size", "number"],
      ["Growth", "number"],
      ["", "wide"],
      ["Newest record", "wide"],
      ["Retention", "wide"],
    ]}
  >
    ${streams.map(
      (stream) => html`<tr key=${stream.id}>
        <${Name} stream=${stream} />
        <td class="number">${recordCount(stream)}</td>
        <td class="number">${size(stream.bytes)}</td>
        <td class="number"><${Growth} perSecond=${stream.perSecond} /></td>
        <td class="wide"><${Spark} values=${stream.rates} label="Growth" /></td>
        <td class="wide"><${Ago} at=${stream.last_timestamp} /></td>
        <td class="wide">${kept(stream.config)}</td>
      </tr>`,
    )}
  <//>`;

/** Until growth is known, the largest come first. */
const byGrowth = (one, other) =>
  (other.perSecond ?? other.count) - (one.perSecond ?? one.count) || other.count - one.count;

/** The streams that grow fastest, for the overview. */
export function Busiest() {
  return html`<${Loaded} from=${useStreams({ limit: CANDIDATES, prefer: "recent", totals: 1 })}>
    ${(all) => {
      if (!all.length) return html`<${None} />`;
      const busiest = all.sort(byGrowth).slice(0, 7);
      return html`<${Table}
        label="Busiest streams"
        columns=${[["Name"], ["Records", "number"], ["Size", "number"], ["Growth", "number"]]}
      >
        ${busiest.map(
          (stream) => html`<tr key=${stream.id}>
            <${Name} stream=${stream} />
            <td class="number">${recordCount(stream)}</td>
            <td class="number">${size(stream.bytes)}</td>
            <td class="number"><${Growth} perSecond=${stream.perSecond} /></td>
          </tr>`,
        )}
      <//>`;
    }}
  <//>`;
}
