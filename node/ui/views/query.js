// A search by query: `level=error,fatal service=mail or tag=urgent`, within a range of time.

import { Problem, get, post } from "../api.js";
import { html } from "../vendor/preact.js";

const QUOTED = /"(?:[^"\\]|\\.)*"/.source;
const WORD = new RegExp(`(?:${QUOTED}|\\S)+`, "g");
const VALUE = new RegExp(`(?<=^|,)(?:${QUOTED}(?=,|$)|[^,]*)`, "g");
const EXAMPLE = "level=error,fatal service=mail or tag=urgent";

/** `asked`: `{q, from, to}`; `onInput` gets the one that changed. */
export function QueryFields({ asked, onInput }) {
  const field = (name, label, placeholder, size) =>
    html`<input
      required=${name === "q"}
      aria-label=${label}
      placeholder=${placeholder}
      size=${size}
      value=${asked[name] ?? ""}
      onInput=${(event) => onInput({ [name]: event.target.value })}
    />`;
  return html`${field("q", "By query", EXAMPLE, EXAMPLE.length)} ${field("from", "From", "From: -10m")}
    ${field("to", "To", "To: 2026-01-31 12:00")}`;
}

/** Return one page of matches, the newest first, and where to continue. */
export async function searchByQuery(path, asked, cursor, limit, signal) {
  const { q, from, to, contains, ignore_case, partition } = asked;
  const { indexes } = await get(`${path}/indexes`, { signal });
  const body = { any: itemsOf(q ?? "", indexes), order: "desc", limit, cursor };
  if (from) body.from_time = timeOf(from);
  if (to) body.to_time = timeOf(to);
  if (contains) Object.assign(body, { contains, ignore_case: ignore_case === "1" });
  const page = await post(`${path}/search${partition === undefined ? "" : `?partition=${partition}`}`, body, { signal });
  return { records: page.records, next: page.cursor };
}

function itemsOf(text, indexes) {
  const items = [[]];
  for (const word of text.match(WORD) ?? []) {
    if (/^or$/i.test(word)) items.push([]);
    else if (!/^and$/i.test(word)) items.at(-1).push(termOf(word, indexes));
  }
  if (items.some((item) => !item.length)) throw unclear(`A query looks like ${EXAMPLE}.`);
  return items;
}

function termOf(word, indexes) {
  const [, name, typed] = word.match(/^([^=]*)=(.*)$/s) ?? [];
  if (name === undefined) throw unclear(`${word} is not INDEX=VALUE. Put "quotes" around a value with spaces.`);
  const index = indexes.find((each) => each.name === name);
  const names = indexes.map((each) => each.name).join(", ") || "none";
  if (!index) throw unclear(`There is no index ${name}. This stream has ${names}.`);
  const values = typed.match(VALUE);
  // The node reads JSON itself: here a number of twenty digits would lose some.
  if (index.on.startsWith("value:")) return { index: name, in: values, type: "auto" };
  return { index: name, in: values.map(unquoted) };
}

function unquoted(value) {
  try {
    return value.startsWith('"') ? JSON.parse(value) : value;
  } catch {
    return value;
  }
}

/** A date or a time of day without a zone is one of this browser; the node reads all others. */
export function timeOf(typed) {
  const [, day, clock] = typed.trim().match(/^(\d{4}-\d\d-\d\d)?[T ]?(\d\d:\d\d(?::[\d.]+)?)?$/) ?? [];
  if (!day && !clock) return typed;
  const today = new Date().toLocaleDateString("sv");
  return new Date(`${day ?? today}T${clock ?? "00:00"}`).getTime() || typed;
}

const unclear = (detail) => new Problem({ title: "Invalid query", detail });
