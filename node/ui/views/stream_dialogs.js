// What administrators do to streams, and what will happen in each case.

import { create, send } from "../api.js";
import { count, plural } from "../format.js";
import { Dialog, Field } from "../parts.js";
import { go } from "../router.js";
import { CHOICES, inWords, isLocked, requireUnit } from "../settings.js";
import { topicOf } from "../topics.js";
import { html, useState } from "../vendor/preact.js";
import { AlterationLoss, usePreview } from "./alteration_loss.js";
import { Loss, upTo, useLoss } from "./loss.js";
import { usePartitionChoice } from "./partition_choice.js";

const pathOf = (name) => `v1/streams/${encodeURIComponent(name)}`;

export function CreateStream({ onClose }) {
  const [name, setName] = useState("");
  const [age, setAge] = useState("");
  const [bytes, setBytes] = useState("");
  const [policy, setPolicy] = useState("delete");
  const [partitions, setPartitions] = useState("");
  const hasLimits = policy !== "compact";
  const act = async () => {
    const config = { "cleanup.policy": policy };
    for (const [setting, text, label] of [["retention.ms", age, "Keep for"], ["retention.bytes", bytes, "Keep at most"]]) {
      if (!hasLimits || !text) continue;
      requireUnit(setting, text, label);
      config[setting] = text;
    }
    await create(name, pathOf(name), { config, ...(partitions && { partitions: Number(partitions) }) });
    go(["streams", name]);
    return `${name} was created.`;
  };
  return html`<${Dialog}
    title="Create a stream"
    verb="Create"
    act=${act}
    isReady=${name}
    onClose=${onClose}
  >
    <${Field} label="Name" hint="Letters, digits and . _ -">
      <input
        required
        pattern="[A-Za-z0-9.\\-][A-Za-z0-9._\\-]{0,248}"
        value=${name}
        onInput=${(event) => setName(event.target.value)}
      />
    <//>
    <${Field} label="Cleanup policy">
      <select value=${policy} onChange=${(event) => setPolicy(event.target.value)}>
        <option value="delete">Delete the oldest records beyond the limits below</option>
        <option value="compact">Compact: keep the newest record per key</option>
        <option value="compact,delete">Both</option>
      </select>
    <//>
    <div class="pair">
      <${Field} label="Keep for" hint="7d, 12h; empty: forever">
        <input disabled=${!hasLimits} value=${hasLimits ? age : ""} onInput=${(event) => setAge(event.target.value)} />
      <//>
      <${Field} label="Keep at most" hint="10GiB; empty: everything">
        <input disabled=${!hasLimits} value=${hasLimits ? bytes : ""} onInput=${(event) => setBytes(event.target.value)} />
      <//>
    </div>
    <${Field} label="Partitions" hint="Only Kafka's consumers need more than one. The limits above apply to each.">
      <input type="number" min="1" placeholder="1" value=${partitions} onInput=${(event) => setPartitions(event.target.value)} />
    <//>
    <p>All other settings can be altered later.</p>
  <//>`;
}

export function AlterStream({ stream: { all }, onClose }) {
  // Partitions are altered together. A description lists `delete.idle.ms` and `partitioner` only if they are set.
  const stream = { name: topicOf(all[0].name), config: { ...all[0].config } };
  stream.config["delete.idle.ms"] ??= -1;
  stream.config["partitioner"] ??= "unset";
  const [given, setGiven] = useState({});
  const isImmutable = stream.config.immutable === true;
  const changes = Object.entries(given).filter(([name, value]) => {
    return value !== "" && value !== String(stream.config[name]);
  });
  const preview = usePreview(all, changes);
  const act = async () => {
    for (const change of changes) requireUnit(...change);
    await send("PATCH", pathOf(stream.name), { config: Object.fromEntries(changes) });
    return `${stream.name} was altered.`;
  };
  return html`<${Dialog}
    title="Alter ${stream.name}"
    verb="Alter"
    act=${act}
    isDanger=${preview.loss.records > 0}
    isReady=${changes.length > 0 && preview.isChecked && preview.problem?.status !== 400}
    onClose=${onClose}
  >
    <div class="settings">
      ${Object.entries(stream.config).map(([name, value]) => {
        const set = (event) => setGiven({ ...given, [name]: event.target.value });
        const disabled = isImmutable && isLocked(name);
        return html`<${Field} label=${name}>
          ${CHOICES[name]
            ? html`<select disabled=${disabled} value=${given[name] ?? String(value)} onChange=${set}>
                ${CHOICES[name].map((choice) => html`<option value=${choice}>${choice}</option>`)}
              </select>`
            : html`<input disabled=${disabled} value=${given[name] ?? ""} placeholder=${inWords(name, value)} onInput=${set} />`}
        <//>`;
      })}
    </div>
    ${changes.length
      ? html`<ul class="changes">
          ${changes.map(
            ([name, value]) => html`<li>
              <b class="data">${name}</b> ${inWords(name, stream.config[name])} → ${inWords(name, value)}
            </li>`,
          )}
        </ul>`
      : html`<p>Sizes and times as in 64MiB, 7d; -1 is no limit.</p>`}
    ${isImmutable && html`<p>This stream is immutable, so its retention and compaction cannot be changed.</p>`}
    ${changes.some(([name]) => name === "immutable") &&
    html`<p><b>An immutable stream can never be trimmed or deleted. This cannot be undone.</b></p>`}
    ${changes.some(([name]) => name === "partitioner") &&
    html`<p>If a key's hash changes, its new records can go to another partition, and overtake its older ones.</p>`}
    ${all.length > 1 && html`<p>This applies to all ${count(all.length)} partitions.</p>`}
    ${changes.some(([name, value]) => name === "delete.idle.ms" && value !== "-1") &&
    html`<p>
      <b>The stream will be deleted, with its groups' offsets, once it has been empty and unused for that long.</b>
      ${all.every((each) => each.count === 0) && " It is empty now."}
    </p>`}
    <${AlterationLoss} preview=${preview} />
  <//>`;
}

export function TrimStream({ stream, onChanged, onClose }) {
  const { partition, label, field } = usePartitionChoice(stream, "An offset belongs to one partition.");
  const { log_start_offset: start = 0, high_watermark: end = 0 } = partition ?? {};
  const [before, setBefore] = useState("");
  const to = Number(before);
  const isInside = Number.isInteger(to) && to > start && to <= end;
  const loss = useLoss(isInside ? [{ ...partition, to }] : []);
  const act = async () => {
    const trimmed = await send("POST", `${pathOf(partition.name)}/trim`, { before: to }, { streamId: partition.id });
    onChanged();
    return `${label} now starts at offset ${count(trimmed.log_start_offset)}.`;
  };
  return html`<${Dialog}
    title="Trim ${label}"
    verb="Remove ${isInside ? upTo(stream) + plural(to - start, "record") : "records"}"
    isDanger
    act=${act}
    isReady=${isInside && loss.isChecked}
    onClose=${onClose}
  >
    ${field}
    ${start < end
      ? html`<${Field} label="Remove all records before offset" hint="${count(start + 1)} to ${count(end)}">
          <input
            type="number"
            required
            min=${start + 1}
            max=${end}
            value=${before}
            onInput=${(event) => setBefore(event.target.value)}
          />
        <//>`
      : partition && html`<p>${label} has no records.</p>`}
    ${isInside && html`<${Loss} loss=${loss} />`}
    ${stream.all.length > 1 &&
    html`<p>
      This trims only ${partition ? label : "one partition"}. The other partitions keep their records. To trim all, use${" "}
      <code>cute stream trim</code> with a time.
    </p>`}
  <//>`;
}

export function DeleteStream({ stream: { all }, onClose }) {
  const [typed, setTyped] = useState("");
  const stream = { ...all[0], name: topicOf(all[0].name) }; // partitions are deleted together
  const isEmpty = all.every((each) => each.count === 0);
  const loss = useLoss(all.map((each) => ({ ...each, to: each.high_watermark })));
  const act = async () => {
    await send("DELETE", pathOf(stream.name), undefined, { streamId: stream.id });
    go(["streams"]);
    return `${stream.name} was deleted.`;
  };
  return html`<${Dialog}
    title="Delete ${stream.name}"
    verb="Delete"
    isDanger
    act=${act}
    isReady=${loss.isChecked && (isEmpty || typed === stream.name)}
    onClose=${onClose}
  >
    <${Loss} loss=${loss} isWhole />
    ${!isEmpty &&
    html`<${Field} label="Type its name to confirm">
      <input autocomplete="off" value=${typed} onInput=${(event) => setTyped(event.target.value)} />
    <//>`}
  <//>`;
}
