// Appending one record, at most once however often its request is sent.

import { Problem, get, send } from "../api.js";
import { count } from "../format.js";
import { Dialog, Field } from "../parts.js";
import { pathOf } from "../reading.js";
import { isCompacted } from "../settings.js";
import { hasTopicNames } from "../topics.js";
import { html, useRef, useState } from "../vendor/preact.js";
import { usePartitionChoice } from "./partition_choice.js";
import { Receivers } from "./readers.js";

/** Statuses that any copy of the request gets. After others, a copy from the browser or a proxy may have succeeded. */
const FINAL_REFUSALS = [400, 403, 404, 410, 412, 413];
const ROUTED_HINT = "The node picks the key's partition. A record without a key goes to the first.";
const UNROUTED_HINT = "The key does not choose it. To keep a key's order, pick the partition that has its records.";

export function AppendRecord({ stream, onAppended, onClose }) {
  const canRoute = stream.isWhole && hasTopicNames(stream);
  const choice = usePartitionChoice(stream, canRoute ? ROUTED_HINT : UNROUTED_HINT, canRoute ? "By key" : undefined);
  const { label, field } = choice;
  const [key, setKey] = useState("");
  const [value, setValue] = useState("");
  const [headers, setHeaders] = useState([]);
  const [unconfirmed, setUnconfirmed] = useState(null); // The request that a retry must repeat.
  const isClosed = useRef(false); // The user can cancel while a request is in flight.
  const close = () => {
    if (!isClosed.current) onClose(); // A late response must not close the next dialog.
    isClosed.current = true;
  };
  const partition = choice.partition ?? (canRoute && !key ? stream.all[0] : undefined);
  const isRouted = canRoute && !partition;
  const act = async () => {
    const record = recordOf(key, value, headers);
    if (Date.now() > unconfirmed?.retryUntil) {
      throw new Problem({ title: "Too late for a retry", detail: "It could duplicate the record. Cancel, and look for the record." });
    }
    const request = unconfirmed ?? (isRouted ? prepareRouted(stream, record) : await prepare(partition, record));
    if (isClosed.current) return "Nothing was appended.";
    let receipt;
    try {
      receipt = await send("POST", `${request.path}/records`, request.body, { isAppend: true, idempotencyKey: request.idempotencyKey });
    } catch (problem) {
      if (FINAL_REFUSALS.includes(problem.status)) throw problem;
      if (isClosed.current) return `The record may have been appended to ${label}. Look for it before you enter it again.`;
      setUnconfirmed(request);
      throw problem.code ? problem : new Problem({ title: "No response", detail: "The append was not confirmed." });
    }
    // A follower may not have the record yet.
    get(`${request.path}?after=${receipt.index}`).then(onAppended, onAppended);
    return `Appended to ${partition?.name ?? receipt.stream} at offset ${count(receipt.first_offset)}.`;
  };
  const needsKey = isCompacted(stream.config);
  return html`<${Dialog}
    title="Append a record to ${label}"
    verb=${unconfirmed ? "Retry" : "Append"}
    act=${act}
    isReady=${isRouted || Boolean(partition)}
    isLocked=${Boolean(unconfirmed)}
    onClose=${close}
  >
    ${field}
    <${Field} label="Key" hint=${needsKey ? "This stream is compacted: the record replaces earlier ones with this key." : "Optional"}>
      <input ...${verbatim(key, setKey)} required=${needsKey} />
    <//>
    <${Field} label="Value"><textarea ...${verbatim(value, setValue)} rows="4"></textarea><//>
    <${Headers} headers=${headers} onChange=${setHeaders} />
    ${partition && html`<${Receivers} names=${[partition.name]} what="this record" />`}
    ${isRouted && html`<${Receivers} names=${stream.all.map((each) => each.name)} what="records in ${stream.name}" />`}
    ${stream.config.immutable === true && html`<p><b>This stream is immutable: the record can never be removed.</b></p>`}
    ${unconfirmed &&
    html`<p>
      <b>The record may have been appended.</b> A ${unconfirmed.idempotencyKey && "prompt "}retry from this dialog cannot
      duplicate it. If you cancel, look for the record before you enter it again.
    </p>`}
  <//>`;
}

/** Return the request. Unlike an idempotency key, a producer's sequence does not depend on `dedupe.window.ms`. */
async function prepare(partition, record) {
  const { id, epoch } = await send("POST", "v1/producers", {}).catch((problem) => {
    throw new Problem({ title: "Nothing was appended", detail: problem.code ? problem.detail : "The node did not respond." });
  });
  const body = { records: [record], producer: { id, epoch, sequence: 0 }, if: { stream_id: partition.id } };
  return { path: pathOf(partition), body };
}

/** A sequence belongs to one partition, so this request has an idempotency key, which the node remembers for a while. */
function prepareRouted(topic, record) {
  const idempotencyKey = crypto.getRandomValues(new Uint32Array(4)).join("-");
  const retryUntil = Date.now() + topic.config["dedupe.window.ms"] / 2;
  return { path: pathOf(topic), body: { records: [record] }, idempotencyKey, retryUntil };
}

function recordOf(key, value, headers) {
  const named = headers.filter(([name]) => name);
  return { key: key || null, value, ...(named.length > 0 && { header_list: named }) };
}

/** Return the properties of a field whose text a phone must not correct. */
const verbatim = (value, onText) => ({
  class: "data",
  spellcheck: false,
  autocapitalize: "off",
  autocomplete: "off",
  value,
  onInput: (event) => onText(event.target.value),
});

/** Fields for pairs of name and value; a name may repeat. */
function Headers({ headers, onChange }) {
  const row = ([name, value], at) => {
    const setName = (text) => onChange(headers.with(at, [text, value]));
    const setValue = (text) => onChange(headers.with(at, [name, text]));
    const remove = () => onChange(headers.toSpliced(at, 1));
    return html`<div class="header-row">
      <input ...${verbatim(name, setName)} aria-label="Name of header ${at + 1}" placeholder="Name" required=${value !== ""} />
      <input ...${verbatim(value, setValue)} aria-label="Value of header ${at + 1}" placeholder="Value" />
      <button type="button" aria-label="Remove header ${at + 1}" onClick=${remove}>×</button>
    </div>`;
  };
  return html`<div class="field">
    ${headers.map(row)}
    <p><button type="button" onClick=${() => onChange([...headers, ["", ""]])}>Add a header</button></p>
  </div>`;
}
