// Records as log lines: which are such lines, and their level, message and fields.

import { parseExactly } from "./api.js";

/** The levels and their spellings, as in common/log_levels.py; a test compares them. */
const SPELLINGS = {
  trace: "trace trc verbose vrb finest finer silly 10",
  debug: "debug dbg dbug fine 7 20",
  info: "info inf information informational notice success 5 6 30",
  warning: "warning warn wrn 4 40",
  error: "error err erro eror severe fail exception 3 50",
  critical: "critical crit fatal ftl alert emerg emergency panic dpanic 0 1 2 60",
};
export const LEVELS = Object.keys(SPELLINGS);
const LEVEL_OF = new Map(LEVELS.flatMap((level) => SPELLINGS[level].split(" ").map((name) => [name, level])));

/** The names under which loggers write each part of a line, the preferred first. */
const NAMES = {
  level: ["level", "severity", "levelname", "log.level", "PRIORITY"],
  service: ["service", "service.name", "app", "SYSLOG_IDENTIFIER"],
  message: ["message", "msg", "log", "MESSAGE", "event"],
  trace: ["exception.stacktrace", "stack_trace", "stacktrace", "exc_info", "err.stack", "error.stack", "stack"],
  time: ["time", "timestamp", "@timestamp", "ts"],
};
const DEPTH_MAX = 3; // Objects below this depth are shown as JSON.
const FIELDS_MAX = 200;
const BARE_NAME = /^[^\s\p{Cc}"=!<>~]+$/u; // To a node, some control characters are spaces.
const BARE_VALUE = /^(?!(?:true|false|null)$)\p{L}[^\s\p{Cc}",]*$/u;

/** A value as text; a long number keeps its digits. */
export const textOf = (value) => (typeof value === "string" ? value : JSON.stringify(value));

/** One of `LEVELS`, or "other". */
export const levelOf = (value) => LEVEL_OF.get(textOf(value ?? null).trim().toLowerCase()) ?? "other";

/** Return the term of a filter for a level of `least` or above in the field `name`, as a node's `level` has it. */
export function levelTerm(name, least) {
  const spellings = LEVELS.slice(LEVELS.indexOf(levelOf(least))).flatMap((level) => SPELLINGS[level].split(" "));
  const cases = (word) => [word, word.toUpperCase(), word[0].toUpperCase() + word.slice(1)];
  return termOf(name, spellings.flatMap((each) => (/\d/.test(each) ? Number(each) : cases(each))));
}

export const isScalar = (value) => value === null || typeof value !== "object" || value instanceof Number;

const lines = new WeakMap();

/**
 * Return `{level, service, message, trace, time, fields, rest, text, timestamp, isLog}`.
 *
 * The first five are fields, if the record has them; `rest` are its other fields. A field is
 * `{label, source, value}`, where `source` is as in a secondary index. `text` is the value of a
 * record that is no JSON object.
 */
export function lineOf(record) {
  if (!lines.has(record)) lines.set(record, parsed(record));
  return lines.get(record);
}

function parsed(record) {
  const document = documentOf(record.value);
  const fields = [];
  if (document) addMembers(fields, document, "", "value:", 1);
  const labels = new Set(fields.map((field) => field.label));
  for (const [label, value] of Object.entries(record.headers ?? {}).slice(0, FIELDS_MAX)) {
    if (!labels.has(label)) fields.push({ label, source: `header:${label}`, value });
  }
  const line = { fields, timestamp: record.timestamp, text: document ? undefined : record.value };
  for (const [part, names] of Object.entries(NAMES)) {
    const found = names.map((name) => fields.find((field) => field.label === name && isScalar(field.value)));
    line[part] = found.find((field) => field && field.value !== null);
  }
  const parts = Object.keys(NAMES).map((part) => line[part]);
  line.rest = fields.filter((field) => !parts.includes(field));
  const hasLevel = levelOf(line.level?.value) !== "other";
  const isShipped = labels.has("host") && labels.has("file"); // An access log has neither level nor service.
  const hasOrigin = Boolean(line.level || line.service) || isShipped || labels.has("logger") || line.message?.label === "log";
  const isEvent = line.message?.label === "event";
  line.isLog = line.message ? (isEvent ? hasLevel : hasOrigin) : hasLevel && typeof line.level.value === "string";
  return line;
}

function documentOf(text) {
  try {
    return /^\s*\{/.test(text ?? "") ? parseExactly(text) : null;
  } catch {
    return null;
  }
}

const escaped = (name) => name.replaceAll("~", "~0").replaceAll("/", "~1");

function addMembers(fields, object, prefix, parent, depth) {
  for (const [name, value] of Object.entries(object)) {
    if (fields.length >= FIELDS_MAX) return;
    const [label, source] = [prefix + name, `${parent}/${escaped(name)}`];
    const isNested = !isScalar(value) && !Array.isArray(value) && Object.keys(value).length > 0;
    if (isNested && depth < DEPTH_MAX) addMembers(fields, value, `${label}.`, source, depth + 1);
    else fields.push({ label, source, value });
  }
}

/** Whether most of a stream's `records` are log lines. */
export const areLines = (records) => 2 * records.filter((record) => lineOf(record).isLog).length > records.length;

/** Return the shortest name by which a filter means the field, given the stream's `indexes`. */
export function nameOf({ label, source }, indexes) {
  const meant = indexes.find((index) => index.name === label)?.on ?? `value:/${escaped(label)}`;
  return meant === source && !/^(\/|header:|value:|$)/.test(label) ? label : source.replace(/^value:/, "");
}

/** Return the term of a filter that selects one of `values`, or with `isNegated` none of them. */
export function termOf(name, values, isNegated) {
  const written = values.map((value) => (typeof value === "string" && BARE_VALUE.test(value) ? value : JSON.stringify(value)));
  return `${BARE_NAME.test(name) ? name : JSON.stringify(name)}${isNegated ? "!=" : "="}${written.join(",")}`;
}
