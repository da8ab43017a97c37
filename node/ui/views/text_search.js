// A search for text in values: its fields, and the highlighting of what it found.

import { html } from "../vendor/preact.js";

const MARKS_MAX = 200; // In one text; each is an element.
const PATTERN_CHARS = 100; // Only these are highlighted: matching can take this many steps per character.
const SHORT_ESCAPES = { '"': '"', "\\": "\\", "/": "/", "\b": "b", "\f": "f", "\n": "n", "\r": "r", "\t": "t" };

/** `asked`: `{contains, ignore_case}`, as in the address; `onInput` gets the one that changed. */
export const TextFields = ({ asked, onInput }) =>
  html`<input
      type="search"
      aria-label="Text in the value"
      placeholder="Text in the value"
      size="28"
      value=${asked.contains ?? ""}
      onInput=${(event) => onInput({ contains: event.target.value })}
    />
    <${Switch} label="Ignore case" value=${asked.ignore_case} onInput=${(value) => onInput({ ignore_case: value })} />`;

/** A checkbox for a parameter of the address, which is "1" or missing. */
export const Switch = ({ label, value, onInput }) =>
  html`<label>
    <input type="checkbox" checked=${value === "1"} onChange=${(event) => onInput(event.target.checked ? "1" : null)} />
    ${label}
  </label>`;

/** Add the search for text, if there is one, to a request's parameters. */
export function withText(query, { contains, ignore_case }) {
  if (contains) query.set("contains", contains);
  if (contains && ignore_case === "1") query.set("ignore_case", 1);
  return query;
}

/** Return an expression for the text as a value may spell it, with JSON's escapes; null without a text. */
export function patternOf({ contains, ignore_case }) {
  if (!contains) return null;
  const cases = (char) => (ignore_case === "1" ? [char, char.toLowerCase(), char.toUpperCase()] : [char]);
  const choices = (char) => `(?:${[...new Set(cases(char))].flatMap(spellings).join("|")})`;
  const chars = [...contains].slice(0, PATTERN_CHARS);
  // `choices` reads two backslashes as one, which is wrong outside JSON.
  const literal = chars.join("").replace(/[$()*+.?[\\\]^{|}]/g, "\\$&");
  // The flag `i` would let two choices match the same text, and a long search backtrack without end.
  return new RegExp(`${chars.map(choices).join("")}|${literal}`, "g");
}

function spellings(text) {
  const units = text.split("").map((unit) => unit.charCodeAt(0).toString(16).padStart(4, "0"));
  const anyCase = (hex) => hex.replace(/[a-f]/g, (digit) => `[${digit}${digit.toUpperCase()}]`);
  const raw = units.map((hex) => `\\u${hex}`).join("");
  const escaped = units.map((hex) => `\\\\u${anyCase(hex)}`).join("");
  const short = SHORT_ESCAPES[text];
  if (short === "\\") return [escaped, "\\\\\\\\", "(?<!\\\\)\\\\(?!\\\\)"];
  return short ? [escaped, `\\\\${short}`, raw] : [escaped, raw];
}

/** Return the text as strings and marks; it is never parsed as markup. */
export function marked(text, pattern) {
  if (!pattern) return text;
  const pieces = [];
  let end = 0;
  for (const found of text.matchAll(pattern)) {
    pieces.push(text.slice(end, found.index), html`<mark>${found[0]}</mark>`);
    end = found.index + found[0].length;
    if (pieces.length >= 2 * MARKS_MAX) break;
  }
  return [...pieces, text.slice(end)];
}
