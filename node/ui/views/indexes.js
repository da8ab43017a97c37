// Secondary indexes of all streams, on the responding node.

import { count } from "../format.js";
import { getListing, useRows } from "../listings.js";
import { Empty, Find, Loaded, Long, Table } from "../parts.js";
import { link } from "../router.js";
import { html, useState } from "../vendor/preact.js";

export function Indexes() {
  const [wanted, setWanted] = useState("");
  const indexes = useRows((filters, signal) => getListing("v1/indexes", filters, signal), wanted);
  const textOf = (index) => `${index.stream} ${index.name}`;
  return html`<div class="heading">
      <h1>Indexes</h1>
      <${Find} wanted=${wanted} onFind=${setWanted} />
    </div>
    <${Loaded} from=${indexes}>
      ${({ streams, contains }) =>
        Object.keys(streams).length || contains
          ? html`<${Long} all=${Object.entries(streams).flatMap(withStream)} ...${indexes.paging} textOf=${textOf}>
              ${(found) => html`<${IndexTable} indexes=${found} />`}
            <//>`
          : html`<${Empty} title="No indexes yet">
              An index finds records by key, by a header, or by a field in their value. Open a stream
              to create one, or run: <code>cute index create orders by-user value:/user</code>
            <//>`}
    <//>`;
}

const withStream = ([stream, indexes]) => indexes.map((index) => ({ ...index, stream }));

/** A search of a whole topic names the indexes of its first partition. */
const searchBy = ({ name, stream }) => ({ by: "index", index: name, all: stream.includes("@") ? null : "1" });

/** `action`: returns what can be done to one. */
export const IndexTable = ({ indexes, action }) =>
  html`<${Table}
    label="Indexes"
    columns=${[["Stream"], ["Index"], ["On"], ["Kind", "wide"], ["Coverage", "number"], ["State"], [""]]}
  >
    ${indexes.map(
      (each) => html`<tr key=${`${each.stream}/${each.name}`}>
        <td><a href=${link(["streams", each.stream])}>${each.stream}</a></td>
        <th scope="row">
          <a href=${link(["streams", each.stream], searchBy(each))}>${each.name}</a>
        </th>
        <td class="data">${each.on}</td>
        <td class="wide">${each.kind}</td>
        <td class="number">${Math.floor(each.coverage * 100)} %</td>
        <td>${each.state}${each.lag > 0 && html` <small>${count(each.lag)} to go</small>`}</td>
        <td class="number">${action?.(each)}</td>
      </tr>`,
    )}
  <//>`;
