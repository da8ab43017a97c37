// Secondary indexes of all streams, on the responding node.

import { count, plural } from "../format.js";
import { getListing, useRows } from "../listings.js";
import { Empty, Find, Loaded, Long, Table } from "../parts.js";
import { link } from "../router.js";
import { numbered, topicOf } from "../topics.js";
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
          ? html`<${Long} all=${rowsOf(streams)} ...${indexes.paging} textOf=${textOf}>
              ${(found) => html`<${IndexTable} indexes=${found} />`}
            <//>`
          : html`<${Empty} title="No indexes yet">
              An index finds records by key, by a header, or by a field in their value. Open a stream
              to create one, or run: <code>cute index create orders by-user value:/user</code>
            <//>`}
    <//>`;
}

/** Return a row for each index of each partition. The listing calls a topic's first partition by the topic's name. */
function rowsOf(streams) {
  const topics = new Set(Object.keys(streams).filter((name) => name.includes("@")).map(topicOf));
  return Object.entries(streams).flatMap(([name, indexes]) => {
    const stream = topics.has(name) ? numbered(name) : name;
    return indexes.map((index) => ({ ...index, stream }));
  });
}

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
          <a href=${link(["streams", each.stream], { by: "index", index: each.name })}>${each.name}</a>
        </th>
        <td class="data">${each.on}</td>
        <td class="wide">${each.kind}</td>
        <td class="number">${Math.floor(each.coverage * 100)} %</td>
        <td>
          ${each.state}${each.lag > 0 && html` <small>${count(each.lag)} to go</small>`}
          ${each.missing_in?.length > 0 &&
          html`${" "}<span class="tag level warning">missing in ${plural(each.missing_in.length, "partition")}</span>`}
        </td>
        <td class="number">${action?.(each)}</td>
      </tr>`,
    )}
  <//>`;
