// A search for text in values: its fields, and the highlighting of what it found.

import { html } from "../vendor/preact.js";

const MARKS_MAX = 200; // In one text; each is an element.
const EXCLUDES_MAX = 32; // As in common/contains.py.
const LEAD_CHARS = 40; // Shown before the first match.
const ESCAPE = /\\(?:u[0-9a-fA-F]{4}|["\\/bfnrt])/g;
const UNIT = new RegExp(`${ESCAPE.source}|[^\\0-\\x7f]`, "gu"); // What decoding or folding can change in length.

/** `asked`: `{contains, excludes, ignore_case}`, as in the address; `onInput` gets the one that changed. */
export const TextFields = ({ asked, onInput }) =>
  html`<input
      type="search"
      aria-label="Text in the value"
      placeholder="Text in the value"
      size="28"
      value=${asked.contains ?? ""}
      onInput=${(event) => onInput({ contains: event.target.value })}
    />
    <${Excluded} texts=${asked.excludes ?? []} onInput=${(excludes) => onInput({ excludes })} />
    <${Switch} label="Ignore case" value=${asked.ignore_case} onInput=${(value) => onInput({ ignore_case: value })} />`;

/** A field for each excluded text, and an empty one for the next. */
function Excluded({ texts, onInput }) {
  const shown = texts.at(-1) === "" || texts.length >= EXCLUDES_MAX ? texts : [...texts, ""];
  return shown.map(
    (text, at) => html`<label class="excludes">
      ${at ? "or" : "Without"}
      <input
        type="search"
        aria-label=${at ? `Excluded text ${at + 1}` : "Without this text"}
        placeholder=${at ? "another text" : "this text"}
        size="16"
        value=${text}
        onInput=${(event) => onInput(shown.with(at, event.target.value))}
      />
    </label>`,
  );
}

/** A checkbox for a parameter of the address, which is "1" or missing. */
const Switch = ({ label, value, onInput }) =>
  html`<label>
    <input type="checkbox" checked=${value === "1"} onChange=${(event) => onInput(event.target.checked ? "1" : null)} />
    ${label}
  </label>`;

/** Return the parameters of an address that select by text. */
export const textsOf = ({ contains, excludes, ignore_case }) => ({ contains, excludes, ignore_case });

export const excludedBy = ({ excludes }) => excludes?.filter(Boolean) ?? [];

export const hasText = (asked) => Boolean(asked.contains) || excludedBy(asked).length > 0;

/** Add the search for text, if there is one, to a request's parameters. */
export function withText(query, asked) {
  const { contains, ignore_case } = asked;
  if (contains) query.set("contains", contains);
  for (const text of excludedBy(asked)) query.append("excludes", text);
  if (hasText(asked) && ignore_case === "1") query.set("ignore_case", 1);
  return query;
}

/** Return what to highlight, `{fold, needle}`; null without a text. */
export function patternOf({ contains, ignore_case }) {
  if (!contains) return null;
  const fold = ignore_case === "1" ? folded : (text) => text;
  return { fold, needle: fold(contains) };
}

/** Close to Unicode's case folding, which JavaScript lacks. */
const folded = (text) => text.toLowerCase().toUpperCase().toLowerCase().replaceAll("ς", "σ");

const decoded = (text) => text.replace(ESCAPE, (escape) => JSON.parse(`"${escape}"`));

/** Return `[start, end]` in `text` for each place where `convert(text)` has the needle. */
function spansOf(text, needle, convert) {
  const converted = convert(text);
  const units = text.matchAll(UNIT);
  let unit = units.next().value;
  let shift = 0; // From a position in `converted` to that in `text`.
  let passed = 0;
  const origin = (at, isEnd) => {
    for (; unit && unit.index - shift < at; unit = units.next().value) {
      const { length } = convert(unit[0]);
      if (length === unit[0].length) continue;
      if (!isEnd && unit.index - shift + length > at) return unit.index;
      shift += unit[0].length - length;
      passed = unit.index + unit[0].length;
    }
    return Math.max(at + shift, passed);
  };
  const spans = [];
  for (let at = converted.indexOf(needle); at >= 0 && spans.length < MARKS_MAX; ) {
    spans.push([origin(at, false), origin(at + needle.length, true)]);
    at = converted.indexOf(needle, at + needle.length);
  }
  return spans;
}

/** Return the text as strings and marks; it is never parsed as markup. */
export function marked(text, pattern) {
  if (!pattern) return text;
  const { fold, needle } = pattern;
  const escaped = text.includes("\\") ? spansOf(text, needle, (part) => fold(decoded(part))) : [];
  const spans = [...escaped, ...spansOf(text, needle, fold)].sort(([a], [b]) => a - b);
  return withMarks(text, spans, 0, text.length);
}

/** Return `length` characters around the first match; decoded, if the text matches only that way. */
export function excerpt(stored, { fold, needle }, length) {
  const text = fold(stored).includes(needle) ? stored : decoded(stored);
  const spans = spansOf(text, needle, fold);
  const lead = text.slice(0, spans[0]?.[0] ?? 0);
  // Not between the halves of a surrogate pair.
  const start = lead.length - lead.slice(-LEAD_CHARS).replace(/^[\udc00-\udfff]/, "").length;
  return [start > 0 && "…", withMarks(text, spans, start, start + length)];
}

function withMarks(text, spans, from, to) {
  const pieces = [];
  let at = from;
  for (const [start, end] of spans) {
    if (start < at || start >= Math.min(end, to)) continue;
    pieces.push(text.slice(at, start), html`<mark>${text.slice(start, Math.min(end, to))}</mark>`);
    at = end;
  }
  return [...pieces, text.slice(at, to)];
}
