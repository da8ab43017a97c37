// The text of a log line in a row: level, service, message, other fields and traceback.

import { plural } from "../format.js";
import { exceptionAt, splitText } from "../headline.js";
import { isScalar, levelOf, textOf } from "../lines.js";
import { html } from "../vendor/preact.js";
import { excerpt, marked } from "./text_search.js";

const MESSAGE_CHARS = 600;
const VALUE_CHARS = 120;
const FIELDS = 12;
const TRACE_LINES = 3;
const CONTROL = /[\0-\x08\x0b\x0c\x0e-\x1f]/g;

/** Show control characters as their symbols, such as ␛. */
export const visible = (text) => text.replace(CONTROL, (char) => String.fromCharCode(0x2400 + char.charCodeAt(0)));

/** The beginning of a text, or the part around a match. */
function brief(whole, length, pattern) {
  const text = visible(whole.trimEnd());
  if (text.length <= length) return marked(text, pattern);
  return [pattern ? excerpt(text, pattern, length) : text.slice(0, length), "…"];
}

/** A field's value. With `onPick(field, isNegated)` a click filters by it; the opened line has buttons for that. */
export function Value({ field, pattern, onPick, kind = "" }) {
  if (!field) return html`<span class=${kind}></span>`;
  const text = brief(textOf(field.value), VALUE_CHARS, pattern);
  if (!onPick || !isScalar(field.value)) return html`<bdi class=${kind}>${text}</bdi>`;
  const pick = (event) => {
    event.preventDefault();
    if (getSelection().isCollapsed) onPick(field, event.altKey);
  };
  const title = `Show only this ${field.label}. With Alt: exclude it.`;
  return html`<span class=${kind}><bdi class="pick" title=${title} onClick=${pick}>${text}</bdi></span>`;
}

export const Level = ({ line, onPick }) =>
  html`<${Value} field=${line.level} kind="level ${levelOf(line.level?.value)}" onPick=${onPick} />`;

/** Return the `{headline, trace}` of a row. The text stays whole if a match would be lost. */
function partsOf(line, pattern) {
  const text = line.message ? textOf(line.message.value) : line.text;
  if (line.trace) return { headline: text, trace: textOf(line.trace.value) };
  if (text == null) return {};
  const parts = splitText(text, line);
  const matches = (each) => pattern?.fold(each ?? "").includes(pattern.needle);
  return matches(text) && !Object.values(parts).some(matches) ? { headline: text } : parts;
}

/** The message, then the other fields; those that have a match first. With `hasTrace`, `Trace` follows. */
export function Message({ line, pattern, onPick, hasTrace }) {
  const { headline, trace } = partsOf(line, pattern);
  const text = trace && !hasTrace && !line.trace ? `${headline}\n${trace}` : headline;
  const has = (field) => pattern?.fold(textOf(field.value)).includes(pattern.needle);
  const fields = pattern ? line.rest.toSorted((a, b) => has(b) - has(a)) : line.rest;
  return html`${text != null && html`<bdi class="message">${brief(text, MESSAGE_CHARS, pattern)}</bdi>`}
    ${fields.slice(0, FIELDS).map(
      (field) => html`${" "}<span class="pair-of"
          ><i><bdi>${brief(field.label, VALUE_CHARS)}</bdi>=</i><${Value} field=${field} pattern=${pattern} onPick=${onPick}
        /></span>`,
    )}
    ${fields.length > FIELDS && html` <i>and ${fields.length - FIELDS} more</i>`}`;
}

/** The first match in a traceback, its first line, and its exception or else its last line. */
export function Trace({ line, pattern }) {
  const { trace } = partsOf(line, pattern);
  if (!trace) return null;
  const all = trace.replace(/^\n+/, "").trimEnd().split("\n");
  const exception = exceptionAt(all);
  const last = exception < 0 ? all.findLastIndex((text) => /[^\s^~]/.test(text)) : exception;
  const match = pattern ? all.findIndex((text) => pattern.fold(text).includes(pattern.needle)) : 0;
  const chosen = [...new Set([0, match, last])].filter((number) => number >= 0).sort((a, b) => a - b);
  const shown = all.length <= TRACE_LINES ? [...all.keys()] : chosen;
  const pieces = shown.map((number, place) => {
    const hidden = (shown[place + 1] ?? all.length) - number - 1;
    return [brief(all[number], MESSAGE_CHARS, pattern), hidden > 0 && html`<i> … ${plural(hidden, "more line")}</i>`, "\n"];
  });
  return html`<span class="traceback">${pieces}</span>`;
}
