// The part of a log line's text that a row shows: without what its columns and its traceback repeat.

import { levelOf } from "./lines.js";

const HEAD_CHARS = 200;
const MONTH = "[A-Z][a-z]{2}";
const DATES = [
  String.raw`\d{2,4}[-/.]\d\d[-/.]\d\d`,
  String.raw`\d\d[-/ ]${MONTH}[-/ ]\d{4}`,
  String.raw`(?:${MONTH} )?${MONTH} +\d\d?(?:, \d{4})?`,
  String.raw`[IWEF]\d{4}`,
];
const ZONE = String.raw`Z| ?[+-]\d\d:?\d\d\b| (?:UTC|GMT|[CEW]ES?T|[A-Z][SD]T|[AP]M)\b| \d{4}(?=\])`;
const CLOCK = String.raw`(?:${DATES.join("|")})[T: ] ?\d?\d:\d\d:\d\d(?:[.,]\d+)?(?:${ZONE})?`;
const GAP = String.raw`:?[ \t]*(?:[-|] +)?`;
/** A time in brackets; or at the start, or after a level, a thread or syslog's tag. */
const TIME = new RegExp(String.raw`(?:\[${CLOCK}\]|(?<=^|^ ?[A-Z]+ +|\]:? )${CLOCK})${GAP}`, "g");
const WORD = new RegExp(String.raw`(?<=^|[\s:])(?:\[ *([A-Za-z]+) *\]|([A-Z]+)(?=[\s:]))${GAP}`, "g");
const LABEL = /^(?:\[|[A-Z]+(?::|\s\s))/;
const WORDS_BEFORE_LEVEL = 4;
const FRAME = /^[ \t|]+(?:at \S|File ")|^goroutine \d+ \[/m;
const PYTHON = /^(?: {2}\+ Exception Group )?Traceback \(most/;

/** Return `{headline, trace}` for the text of `line`; `trace` is undefined unless the text has one. */
export function splitText(text, line) {
  if (!FRAME.test(text)) return { headline: withoutColumns(text, line) };
  const [first, ...rest] = text.split("\n");
  if (!PYTHON.test(first)) return { headline: withoutColumns(first, line), trace: rest.join("\n") };
  const at = exceptionAt(rest);
  return { headline: rest[at] ?? first, trace: [first, ...rest.filter((_, number) => number !== at)].join("\n") };
}

/** Return the index of the line with Python's exception or Java's root cause, or -1. */
export function exceptionAt(lines) {
  const frame = lines.findLastIndex((text) => /^(?: {2}\| )? {2}File "/.test(text));
  if (frame < 0) return lines.findLastIndex((text) => text.startsWith("Caused by: "));
  return lines.findIndex((text, number) => number > frame && /^(?: {2}\| )?\S/.test(text));
}

function withoutColumns(text, line) {
  const whole = text.slice(0, HEAD_CHARS).split("\n", 1)[0];
  let head = whole.replace(TIME, (time) => (isSameTime(time, line.timestamp) ? "" : time));
  const level = levelOf(line.level?.value);
  const word = [...head.matchAll(WORD)].find((each) => level !== "other" && levelOf(each[1] ?? each[2]) === level);
  if (word) {
    const before = head.slice(0, word.index);
    const isColumn = head === whole ? !before && LABEL.test(head) : before.trim().split(/\s+/).length <= WORDS_BEFORE_LEVEL;
    if (isColumn) head = before + head.slice(word.index + word[0].length);
  }
  return head === whole ? text : (head + text.slice(whole.length)).trimStart() || text;
}

/** Whether a written time is the record's, in some zone: they differ by quarters of an hour. */
function isSameTime(text, ms) {
  const [, minutes, seconds] = /:(\d\d):(\d\d)(?!:\d)/.exec(text);
  return (minutes * 60 + Number(seconds)) % 900 === Math.floor(ms / 1000) % 900;
}
