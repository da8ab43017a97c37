// A list of log lines, each with all its fields once it is opened. What clients wrote is only ever text.

import { count, moment } from "../format.js";
import { isScalar, levelOf, lineOf, textOf } from "../lines.js";
import { Copy, Time } from "../parts.js";
import { recordLink } from "../router.js";
import { html, useEffect, useMemo, useRef, useState } from "../vendor/preact.js";
import { Level, Message, Trace, Value, visible } from "./line_text.js";
import { marked } from "./text_search.js";

const OPENED_CHARS = 20_000;

/**
 * `actions`: `{pick(field, isNegated), top(field), around(record, field)}`; the last returns an address.
 * The line at the offset `marks` is highlighted. With `isLive` the list stands still while a line is open.
 */
export function LineList({ stream, records, pattern, actions, marks, isBusy, isLive }) {
  const element = useRef();
  const [held, setHeld] = useState(null);
  const hold = () => setHeld(isLive && element.current.querySelector("details[open]") ? (held ?? records) : null);
  const shown = held ?? records;
  return html`<ul ref=${element} class="records log-lines" aria-label="Lines" aria-busy=${Boolean(isBusy)}>
      ${shown.map(
        (record) => html`<${Line}
          key=${`${record.stream}/${record.offset}`}
          name=${record.stream ?? stream.name}
          isMarked=${record.offset === marks}
          ...${{ record, pattern, actions, onToggle: hold }}
        />`,
      )}
    </ul>
    ${held && html`<div class="said" role="status"><p>Paused while a line is open.</p></div>`}`;
}

function Line({ name, record, pattern, actions, isMarked, onToggle }) {
  const [isOpen, setIsOpen] = useState(false);
  const element = useRef();
  useEffect(() => {
    if (isMarked) element.current.scrollIntoView({ block: "center" });
  }, [isMarked]);
  const line = lineOf(record);
  const onPick = actions?.pick;
  // The page is redrawn twice a second.
  const summary = useMemo(
    () => html`<summary class="data">
      <${Time} at=${record.timestamp} ms />
      <${Level} line=${line} onPick=${onPick} />
      <${Value} field=${line.service} kind="service" pattern=${pattern} onPick=${onPick} />
      <span class="text">
        ${record.value == null && html`<i>${record.value_b64 === undefined ? "tombstone" : "binary data"}</i>`}
        <${Message} line=${line} pattern=${pattern} onPick=${onPick} hasTrace />
      </span>
      <${Trace} line=${line} pattern=${pattern} />
    </summary>`,
    [record, pattern, actions],
  );
  const toggle = (event) => {
    setIsOpen(event.target.open);
    onToggle();
  };
  return html`<li ref=${element} class=${levelOf(line.level?.value)} aria-current=${isMarked || undefined}>
    <details onToggle=${toggle}>
      ${summary}${isOpen && html`<${Opened} ...${{ name, record, line, pattern, actions }} />`}
    </details>
  </li>`;
}

function Opened({ name, record, line, pattern, actions }) {
  const address = recordLink(name, record.offset);
  const fields = useMemo(() => {
    const whole = (text) => [marked(visible(text.slice(0, OPENED_CHARS)), pattern), text.length > OPENED_CHARS && "…"];
    const rows = line.fields.map(
      (field) => field !== line.trace && html`<dt class="data"><bdi>${visible(field.label)}</bdi></dt>
        <dd class="picks">${actions && isScalar(field.value) && html`<${Picks} field=${field} actions=${actions} />`}</dd>
        <dd class="data">${whole(textOf(field.value))}</dd>`,
    );
    const long = line.trace ? textOf(line.trace.value) : line.text;
    return html`<dl class="facts">${rows}</dl>
      ${long != null && html`<pre class="code data" tabindex="0">${whole(long)}</pre>`}`;
  }, [record, pattern, actions]);
  const around = (text, field) => html`<a class="button" href=${actions.around({ ...record, stream: name }, field)}>${text}</a>`;
  return html`<div class="record">
    ${fields}
    <p class="does">
      ${actions && around("Surrounding lines")}
      ${actions && line.service && around("In this service", line.service)}
      ${record.value != null && html`<${Copy} text=${record.value} label="Copy the line" />`}
      <${Copy} text=${new URL(address, document.baseURI).href} label="Copy the link" />
      <small>${moment(record.timestamp)}, <a href=${address}>offset ${count(record.offset)} of ${name}</a></small>
    </p>
  </div>`;
}

function Picks({ field, actions }) {
  const button = (sign, label, act) =>
    html`<button type="button" class="quiet" aria-label=${label} title=${label} onClick=${act}>${sign}</button>`;
  return html`${button("=", `Only this ${field.label}`, () => actions.pick(field, false))}
    ${button("≠", `Exclude this ${field.label}`, () => actions.pick(field, true))}
    ${button("#", `Top values of ${field.label}`, () => actions.top(field))}`;
}
