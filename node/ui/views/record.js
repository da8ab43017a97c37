// One record: a line, and all of it once it is opened. What clients wrote is only ever text.

import { NOTHING, count, moment, size } from "../format.js";
import { lineOf } from "../lines.js";
import { Copy, Time } from "../parts.js";
import { link, recordLink } from "../router.js";
import { numbered } from "../topics.js";
import { html, useEffect, useMemo, useRef, useState } from "../vendor/preact.js";
import { AppendTime } from "./append_time.js";
import { LetterActions, originOf } from "./dead_letters.js";
import { Level, Message, Value } from "./line_text.js";
import { excerpt, marked } from "./text_search.js";

const LINE_CHARS = 400;
const LINE_HEADERS = 8;
const FOLDED_CHARS = 4_000;
const FOLDED_BYTES = 512;
const COLOURED_TOKENS = 10_000;

/** `pattern` says what is highlighted in the value. `label` names the stream or partition, in a list of several. */
export function Row({ stream, record, isOpen, pattern, label = record.stream }) {
  const [isUnfolded, setIsUnfolded] = useState(isOpen);
  const element = useRef();
  useEffect(() => {
    if (isOpen) element.current.scrollIntoView({ block: "nearest" });
  }, []);
  const toggle = (event) => setIsUnfolded(event.target.open);
  const [key, value, headers] = useMemo(
    () => [line(record, "key"), ...(logLine(record, pattern) ?? [line(record, "value", pattern), headerLine(record)])],
    [record, pattern],
  );
  return html`<li><details ref=${element} open=${isUnfolded} onToggle=${toggle}>
    <summary>
      <span class="offset">${record.index ?? record.offset}</span>
      ${label && html`<span class="data">${label}</span>`}
      <${Time} at=${record.timestamp} ms />
      <span class="data key">${key ?? html`<i>${NOTHING}</i>`}</span>
      <span class="data">${value ?? html`<i>tombstone</i>`}</span>
      ${headers}
    </summary>
    ${isUnfolded && html`<${Whole} stream=${stream} record=${record} pattern=${pattern} label=${label} />`}
  </details></li>`;
}

/** The beginning of a key or value in one line, or the part around a match; null if there is none. */
function line(record, name, pattern) {
  const binary = record[`${name}_b64`];
  if (binary !== undefined) return html`<i>${size(bytesOf(binary).length)} of binary data</i>`;
  const text = record[name];
  if (text == null) return null;
  if (!pattern) return text.slice(0, LINE_CHARS).replace(/\s+/g, " ");
  return excerpt(text, pattern, LINE_CHARS);
}

/** The text of a log line, which includes its headers; null for another record. */
function logLine(record, pattern) {
  const line = lineOf(record);
  if (!line.isLog) return null;
  const service = html`<${Value} field=${line.service} kind="service" pattern=${pattern} />`;
  return [html`<${Level} line=${line} /> ${service} <${Message} line=${line} pattern=${pattern} />`];
}

const headersOf = (record) => record.header_list ?? Object.entries(record.headers ?? {});

/** The beginnings of the first headers; null if there are none. */
function headerLine(record) {
  const all = headersOf(record);
  if (!all.length) return null;
  const brief = (text) => text.slice(0, LINE_CHARS);
  const shown = all.slice(0, LINE_HEADERS).map(([name, value]) => {
    const text = typeof value === "string" ? brief(value) : html`<i>${value === null ? "null" : "binary"}</i>`;
    return html`<span class="tag data"><i>${brief(name)}=</i><bdi>${text}</bdi></span>`;
  });
  const rest = all.length - shown.length;
  return html`<span class="headers">${shown}${rest > 0 && html`<small>and ${count(rest)} more</small>`}</span>`;
}

function Whole({ stream, record, pattern, label }) {
  const address = recordLink(stream, record.offset);
  const headers = headersOf(record);
  return html`<div class="record">
    <dl class="facts">
      ${label &&
      html`<dt>Stream</dt>
        <dd><a href=${link(["streams", label])}>${label}</a></dd>`}
      ${record.index !== undefined &&
      html`<dt>Raft index</dt>
        <dd>${count(record.index)}</dd>`}
      <dt>Offset</dt>
      <dd><a href=${address}>${count(record.offset)}</a></dd>
      <dt>Time</dt>
      <dd>${moment(record.timestamp)} <small>${new Date(record.timestamp).toJSON()}</small></dd>
      <dt>Appended</dt>
      <dd><${AppendTime} stream=${stream} offset=${record.offset} /></dd>
      ${record.key != null &&
      html`<dt>Key</dt>
        <dd class="data">${record.key}</dd>`}
      ${record.key_b64 != null &&
      html`<dt>Key</dt>
        <dd><${Content} binary=${record.key_b64} /></dd>`}
      ${headers.map(
        ([name, value]) => html`<dt class="data">${name}</dt>
          <dd class="data"><${Header} value=${value} /></dd>`,
      )}
    </dl>
    <${Content} text=${record.value} binary=${record.value_b64} pattern=${pattern} />
    ${originOf(record) !== undefined && html`<${LetterActions} stream=${stream} record=${record} />`}
    <p class="does">
      <a class="button" href=${link(["streams", numbered(stream)], { show: "lines", around: record.offset })}>Surrounding lines</a>
      ${record.value != null && html`<${Copy} text=${record.value} label="Copy the value" />`}
      <${Copy} text=${new URL(address, document.baseURI).href} label="Copy the link" />
    </p>
  </div>`;
}

/** Text; of Kafka's clients also bytes, or nothing. */
function Header({ value }) {
  if (value === null) return html`<i>null</i>`;
  return typeof value === "string" ? value : hexadecimal(bytesOf(value.b64));
}

/** JSON laid out, other text as it is, bytes in hexadecimal; long ones folded. */
function Content({ text, binary, pattern }) {
  const [isWhole, setIsWhole] = useState(false);
  // The page is redrawn twice a second; a megabyte takes longer than that.
  const content = useMemo(() => contentOf(text, binary, isWhole, pattern), [text, binary, isWhole, pattern]);
  if (!content) return null;
  const { length, limit, shown } = content;
  return html`<pre class="code data" tabindex="0">${shown}</pre>
    ${length > limit &&
    html`<button type="button" class="quiet" onClick=${() => setIsWhole(true)}>
      Show all, ${text == null ? size(length) : `${count(length)} characters`}
    </button>`}`;
}

function contentOf(text, binary, isWhole, pattern) {
  if (binary === undefined && text === null) return null;
  if (binary === undefined) {
    const limit = isWhole ? Infinity : FOLDED_CHARS;
    return { limit, length: text.length, shown: laidOut(text, limit, pattern) };
  }
  const [bytes, limit] = [bytesOf(binary), isWhole ? Infinity : FOLDED_BYTES];
  return { limit, length: bytes.length, shown: hexadecimal(bytes.subarray(0, limit)) };
}

const bytesOf = (base64) => Uint8Array.from(atob(base64), (char) => char.charCodeAt(0));

function hexadecimal(bytes) {
  const lines = [];
  for (let start = 0; start < bytes.length; start += 16) {
    const row = [...bytes.subarray(start, start + 16)];
    const hex = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const text = row.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : "·"));
    lines.push(`${start.toString(16).padStart(6, "0")}  ${hex.padEnd(47)}  ${text.join("")}`);
  }
  return lines.join("\n");
}

const TOKENS = /"(?:[^"\\]|\\.)*"|[{}[\],:]|[^\s{}[\],:"]+/g;

/**
 * Lay JSON out by its own tokens: numbers stay as they were written, however long. What is unfolded
 * has no colours: each is an element, and browsers handle only a few thousand.
 */
function laidOut(text, limit, pattern) {
  try {
    if (!/^\s*[{[]/.test(text)) throw new SyntaxError("no document");
    JSON.parse(text);
  } catch {
    return marked(text.slice(0, limit), pattern);
  }
  const pieces = [];
  let depth = 0;
  let written = 0;
  const tokens = text.match(TOKENS);
  const isPlain = tokens.length > COLOURED_TOKENS && limit > COLOURED_TOKENS;
  for (let place = 0; place < tokens.length && written < limit; place += 1) {
    const [token, next] = [tokens[place], tokens[place + 1]];
    const line = () => `\n${"  ".repeat(depth)}`;
    written += token.length;
    if ("{[".includes(token)) {
      if ("}]".includes(next)) {
        pieces.push(token + next);
        place += 1;
      } else {
        depth += 1;
        pieces.push(token, line());
      }
    } else if ("}]".includes(token)) {
      depth -= 1;
      pieces.push(line(), token);
    } else if (token === ",") pieces.push(token, line());
    else if (token === ":") pieces.push(": ");
    else if (isPlain) pieces.push(token);
    else pieces.push(html`<span class=${kindOf(token, next)}>${marked(token.slice(0, limit), pattern)}</span>`);
  }
  return isPlain ? marked(pieces.join(""), pattern) : pieces;
}

function kindOf(token, next) {
  if (next === ":") return "name";
  return token.startsWith('"') ? "text" : "plain";
}
