// Numbers, sizes and times as people write them.

const number = new Intl.NumberFormat("en");
const clock = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const day = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });
const year = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium" });

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];
const SPANS = [
  [86_400_000, "day"],
  [3_600_000, "hour"],
  [60_000, "minute"],
  [1_000, "second"],
];
const WORDS = ["no", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine"];
export const NOTHING = "–";

export const count = (value) => (value == null ? NOTHING : number.format(value));
export const word = (value) => WORDS[value] ?? String(value);
export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** `3 records`, `1 record`, `no records`. */
export function plural(value, noun, nouns = `${noun}s`) {
  return `${value === 0 ? "no" : count(value)} ${value === 1 ? noun : nouns}`;
}

/** Three digits: 1.24, 12.4, 124. */
function brief(value) {
  if (value == null) return NOTHING;
  const digits = value >= 100 || Number.isInteger(value) ? 0 : value >= 10 ? 1 : 2;
  return number.format(Number(value.toFixed(digits)));
}

export function size(bytes) {
  if (bytes == null) return NOTHING;
  const power = bytes < 1 ? 0 : Math.min(4, Math.floor(Math.log2(bytes) / 10));
  return `${brief(bytes / 1024 ** power)} ${UNITS[power]}`;
}

export const rate = (perSecond) => `${brief(Math.round(perSecond * 10) / 10)}/s`;
export const ms = (value) => (value == null ? NOTHING : `${brief(value)} ms`);

/** The largest unit that fits: `7 days`, `90 seconds`. */
export function span(milliseconds) {
  for (const [length, name] of SPANS) {
    if (milliseconds % length === 0 && milliseconds) return plural(milliseconds / length, name);
  }
  return `${count(milliseconds)} ms`;
}

/** The same, rounded down to one unit. */
export function about(milliseconds) {
  if (milliseconds < 1_000) return "under 1 s";
  const [length, name] = SPANS.find(([each]) => milliseconds >= each) ?? SPANS.at(-1);
  return plural(Math.floor(milliseconds / length), name);
}

export function ago(at) {
  if (at == null) return NOTHING;
  const passed = Date.now() - at;
  return passed < 1_000 ? "just now" : `${about(passed)} ago`;
}

/** Whether a date can hold this many ms. A record's timestamp may be any 63-bit number. */
const isDate = (at) => !Number.isNaN(new Date(at).getTime());

/** A moment, as short as today allows. */
export function time(at, withMs = false) {
  if (at == null) return NOTHING;
  if (!isDate(at)) return `${at} ms`;
  const moment = new Date(at);
  const now = new Date();
  const part = withMs ? `.${String(moment.getMilliseconds()).padStart(3, "0")}` : "";
  const shown = clock.format(moment) + part;
  if (moment.toDateString() === now.toDateString()) return shown;
  const isThisYear = moment.getFullYear() === now.getFullYear();
  return `${(isThisYear ? day : year).format(moment)}, ${shown}`;
}

const whole = new Intl.DateTimeFormat("en-GB", {
  dateStyle: "medium",
  timeStyle: "long", // with its zone
});

/** A moment in full, with its zone: `24 Dec 2026, 13:33:37 CET`. */
export const moment = (at) => (at != null && isDate(at) ? whole.format(at) : time(at));

export function list(texts) {
  return new Intl.ListFormat("en", { type: "conjunction" }).format(texts);
}

/** The same, with at most `most` texts: `a, b, and 7 more`. */
export function briefList(texts, most) {
  return list(texts.length > most ? [...texts.slice(0, most), `${count(texts.length - most)} more`] : texts);
}
