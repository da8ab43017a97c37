// What administrators do to streams, and what will happen in each case.

import { get, send } from "../api.js";
import { capital, count, list, plural, size, time } from "../format.js";
import { getListing } from "../listings.js";
import { Dialog, Failure, Field } from "../parts.js";
import { go } from "../router.js";
import { CHOICES, inWords, isLocked } from "../settings.js";
import { usePolled } from "../store.js";
import { html, useState } from "../vendor/preact.js";

const pathOf = (name) => `v1/streams/${encodeURIComponent(name)}`;
const LOOK_MS = 3_000;

export function CreateStream({ onClose }) {
  const [name, setName] = useState("");
  const [age, setAge] = useState("");
  const [bytes, setBytes] = useState("");
  const [policy, setPolicy] = useState("delete");
  const act = async () => {
    const config = { "cleanup.policy": policy };
    if (age) config["retention.ms"] = age;
    if (bytes) config["retention.bytes"] = bytes;
    await send("PUT", pathOf(name), { config });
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
        <input value=${age} onInput=${(event) => setAge(event.target.value)} />
      <//>
      <${Field} label="Keep at most" hint="10GiB; empty: everything">
        <input value=${bytes} onInput=${(event) => setBytes(event.target.value)} />
      <//>
    </div>
    <p>All other settings can be altered later.</p>
  <//>`;
}

export function AlterStream({ stream: { all }, onClose }) {
  // Partitions are altered together. A description lists `delete.idle.ms` only if it is set.
  const stream = { ...all[0], config: { ...all[0].config } };
  stream.config["delete.idle.ms"] ??= -1;
  const [given, setGiven] = useState({});
  const isImmutable = stream.config.immutable === true;
  const changes = Object.entries(given).filter(([name, value]) => {
    return value !== "" && value !== String(stream.config[name]);
  });
  const act = async () => {
    await send("PATCH", pathOf(stream.name), { config: Object.fromEntries(changes) });
    return `${stream.name} was altered.`;
  };
  return html`<${Dialog}
    title="Alter ${stream.name}"
    verb="Alter"
    act=${act}
    isReady=${changes.length}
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
    ${all.length > 1 && html`<p>This applies to all ${count(all.length)} partitions.</p>`}
    ${changes.some(([name]) => name.startsWith("retention.")) &&
    html`<p>Records beyond the new limits are deleted within seconds, and cannot be recovered.</p>`}
  <//>`;
}

export function TrimStream({ stream, onClose }) {
  const { log_start_offset: start, high_watermark: end } = stream;
  const [before, setBefore] = useState("");
  const to = Number(before);
  const isInside = before !== "" && to > start && to <= end;
  const act = async () => {
    await send("POST", `${pathOf(stream.name)}/trim`, { before: to }, { streamId: stream.id });
    return `${stream.name} now starts at offset ${count(to)}.`;
  };
  return html`<${Dialog}
    title="Trim ${stream.name}"
    verb="Remove ${isInside ? plural(to - start, "record") : "records"}"
    isDanger
    act=${act}
    isReady=${isInside}
    onClose=${onClose}
  >
    <${Field} label="Remove all records before offset" hint="${count(start + 1)} to ${count(end)}">
      <input
        type="number"
        required
        min=${start + 1}
        max=${end}
        value=${before}
        onInput=${(event) => setBefore(event.target.value)}
      />
    <//>
    ${isInside && html`<${Loss} parts=${[{ ...stream, to }]} />`}
    ${stream.all.length > 1 && html`<p>The other partitions keep their records.</p>`}
  <//>`;
}

export function DeleteStream({ stream: { all }, onClose }) {
  const [typed, setTyped] = useState("");
  const stream = all[0]; // partitions are deleted together
  const isEmpty = all.every((each) => each.count === 0);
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
    isReady=${isEmpty || typed === stream.name}
    onClose=${onClose}
  >
    <${Loss} parts=${all.map((each) => ({ ...each, to: each.high_watermark }))} isWhole />
    ${!isEmpty &&
    html`<${Field} label="Type its name to confirm">
      <input autocomplete="off" value=${typed} onInput=${(event) => setTyped(event.target.value)} />
    <//>`}
  <//>`;
}

/** What is lost when the records of each partition before its `to` go, or the whole stream does. */
function Loss({ parts, isWhole }) {
  const sum = (of) => parts.reduce((all, each) => all + of(each), 0);
  const gone = sum((each) => each.to - each.log_start_offset);
  const left = sum((each) => each.high_watermark - each.to);
  const { data, problem } = usePolled(
    async (signal) => {
      const { groups } = await getListing("v1/groups", { streams: parts[0].name.split("@")[0] }, signal);
      const readers = groups.map((group) => readerOf(group, parts)).filter(Boolean);
      if (!gone || parts.length > 1) return { readers };
      const [{ name, log_start_offset: start, to }] = parts;
      const edge = async (offset) => {
        const query = `offset=${offset}&limit=1&max_bytes=1`;
        const page = await get(`${pathOf(name)}/records?${query}`, { signal });
        return page.records[0]?.timestamp;
      };
      return { readers, oldest: await edge(start), newest: await edge(to - 1) };
    },
    LOOK_MS,
    [parts.map((each) => each.to).join()],
  );
  if (!data) return problem ? html`<${Failure} problem=${problem} />` : html`<div class="loading"></div>`;
  const names = data.readers.map((each) => each.name);
  const behind = data.readers.filter((each) => each.unread > 0);
  return html`<ul class="changes">
    <li>
      ${capital(plural(gone, "record"))} will be deleted${" "}
      ${parts.length > 1 && `with all ${count(parts.length)} partitions `}
      ${isWhole && `(${size(sum((each) => each.bytes))})`}
      ${data.oldest && `, written from ${time(data.oldest)} to ${time(data.newest)}`}.
      ${!isWhole && ` ${capital(plural(left, "record"))} ${left === 1 ? "remains" : "remain"}.`}
    </li>
    ${behind.map(
      (each) => html`<li><b>${each.name} has not read ${count(each.unread)} of them.</b></li>`,
    )}
    ${isWhole && names.length > 0 && html`<li>The committed offsets of ${list(names)} will be deleted.</li>`}
    <li>This cannot be undone.</li>
  </ul>`;
}

/** How many of the records that go a group has not read; null if it reads none of these partitions. */
function readerOf(group, parts) {
  const places = new Map(group.streams.map((each) => [each.stream, each]));
  const read = parts.filter((each) => places.has(each.name));
  const unread = read.map(({ name, log_start_offset: start, to }) =>
    Math.max(0, to - Math.max(start, places.get(name).offset ?? start)),
  );
  return read.length ? { name: group.name, unread: unread.reduce((all, each) => all + each) } : null;
}
