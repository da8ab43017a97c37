// Making and dropping an index.

import { create, send } from "../api.js";
import { count, plural } from "../format.js";
import { Dialog, Field } from "../parts.js";
import { html, useState } from "../vendor/preact.js";

const pathOf = (stream, index) =>
  `v1/streams/${encodeURIComponent(stream.name)}/indexes/${encodeURIComponent(index)}`;

export function CreateIndex({ stream, onClose }) {
  const [name, setName] = useState("");
  const [on, setOn] = useState("");
  const [kind, setKind] = useState("btree");
  const act = async () => {
    await create(name, pathOf(stream, name), { kind, on });
    return `${name} is being built.`;
  };
  return html`<${Dialog}
    title="Create an index"
    verb="Create"
    act=${act}
    isReady=${name && on}
    onClose=${onClose}
  >
    <${Field} label="Name">
      <input required value=${name} onInput=${(event) => setName(event.target.value)} />
    <//>
    <${Field} label="On" hint="key, header:NAME, or value:/json/pointer. For arrays: header:NAME[], value:/tags/*">
      <input required value=${on} onInput=${(event) => setOn(event.target.value)} />
    <//>
    <${Field} label="Kind">
      <select value=${kind} onChange=${(event) => setKind(event.target.value)}>
        <option value="btree">btree: finds equal values, ranges and prefixes</option>
        <option value="bloom">bloom: finds equal values only; small</option>
      </select>
    <//>
    <p>Every node scans ${plural(stream.count, "record")}. Appends continue meanwhile.</p>
    <${Scope} stream=${stream} />
  <//>`;
}

export function DropIndex({ stream, index, onClose }) {
  const act = async () => {
    await send("DELETE", pathOf(stream, index.name));
    return `${index.name} was dropped.`;
  };
  return html`<${Dialog} title="Drop ${index.name}" verb="Drop" isDanger act=${act} onClose=${onClose}>
    <p>
      Searches by ${index.name} will be refused. No records are deleted. To recreate the index, all
      nodes must scan ${count(stream.count)} records again.
    </p>
    <${Scope} stream=${stream} />
  <//>`;
}

const Scope = ({ stream: { all, name, isWhole } }) =>
  all.length > 1 && html`<p>This applies ${isWhole ? `to all ${count(all.length)} partitions` : `only to ${name}`}.</p>`;
