// The log view of a stream and its partitions: a filter, counts over time, top values, and the lines.

import { get } from "../api.js";
import { useCounts } from "../counting.js";
import { capital, list } from "../format.js";
import { LEVELS, isScalar, levelOf, levelTerm, lineOf, nameOf, termOf } from "../lines.js";
import { Empty, Failure } from "../parts.js";
import { pathOf, useLog, usePages } from "../reading.js";
import { go, link } from "../router.js";
import { numbered } from "../topics.js";
import { html, useEffect, useLayoutEffect, useMemo, useState } from "../vendor/preact.js";
import { Around } from "./around.js";
import { Download } from "./download.js";
import { Outcome } from "./found.js";
import { Histogram, countingStep } from "./histogram.js";
import { LineList } from "./line.js";
import { Mismatches, mergeMismatches } from "./mismatches.js";
import { Hints, changed, estimateOf, useTerms, written } from "./query.js";
import { Removed, startsOf } from "./removed.js";
import { TextFields, excludedBy, patternOf, textsOf } from "./text_search.js";
import { TopValues } from "./top_values.js";

const RANGES = {
  "": "All time",
  "-5m": "Last 5 minutes",
  "-15m": "Last 15 minutes",
  "-1h": "Last hour",
  "-6h": "Last 6 hours",
  "-24h": "Last 24 hours",
  "-7d": "Last 7 days",
};
const LIVE_RANGE = "-15m";
const SAMPLE = 21;
const SAMPLE_BYTES = 64 << 10;
const PARTITIONS_SAMPLED = 8;
const NAMES_MAX = 100;
const NOT_AROUND = { around: null, same: null, before: null, after: null };

/** Return a few of the newest records of a stream, or with `order` "asc" of the oldest. */
export async function sampleOf(stream, order, signal) {
  const path = `${pathOf(stream)}/records?order=${order}&limit=${SAMPLE}&max_bytes=${SAMPLE_BYTES}`;
  const { records, next_offset, log_start_offset, high_watermark } = await get(path, { signal });
  // A page ends before a batch that does not fit.
  const isShort = records.length < SAMPLE / 2 && log_start_offset < next_offset && next_offset < high_watermark;
  return isShort ? [...records, ...(await get(`${path}&offset=${next_offset}`, { signal })).records] : records;
}

/**
 * `query`: `{q, level, contains, excludes, ignore_case, from, to, order, top, follow}`, and what `Around` takes.
 * `sample` has some of the newest records.
 */
export function Lines({ stream, query, sample }) {
  const asked = { ...query, by: null };
  const [run, setRun] = useState(0);
  const path = ["streams", stream.name];
  const change = (changes) => go(path, { ...asked, ...changes });
  const terms = useTerms(stream, asked.q);
  const pattern = useMemo(() => patternOf(asked), [asked.contains, asked.ignore_case]);
  const actions = useMemo(() => {
    if (!terms) return null;
    const narrow = (name, values, isNegated) =>
      change({ ...NOT_AROUND, q: changed(terms.groups, (texts) => [...texts, termOf(name, values, isNegated)]) });
    const name = (field) => nameOf(field, terms.indexes);
    return {
      name,
      narrow,
      pick: (field, isNegated) => narrow(name(field), [field.value], isNegated),
      top: (field) => {
        change({ ...NOT_AROUND, top: name(field) });
        document.querySelector(".top-values")?.scrollIntoView({ block: "nearest" });
      },
      around: (record, field) =>
        link(["streams", numbered(record.stream)], { ...asked, ...NOT_AROUND, show: "lines", around: record.offset, same: field && name(field) }),
    };
  }, [terms, JSON.stringify(asked)]);
  if (asked.around && terms) return html`<${Around} ...${{ stream, asked, pattern, actions }} indexes=${terms.indexes} />`;
  // The same search again is a new one: `-5m` has moved on.
  const find = (wanted) => (link(path, wanted) === link(path, asked) ? setRun(run + 1) : go(path, wanted));
  const { top, ...selection } = asked;
  const identity = link([], selection);
  const Found = asked.follow === "1" ? Live : Stored;
  const searched = withLevelField(asked, sample, terms);
  return html`<${Finder} identity=${identity} asked=${asked} sample=${sample} onFind=${find} />
    ${terms && html`<${Terms} groups=${terms.groups} onChange=${(q) => change({ q })} />`}
    ${searched &&
    html`<${Found} key=${`${run} ${identity}`} asked=${searched} ...${{ stream, sample, terms, pattern, actions, change }} />`}`;
}

/** Return the field in which lines have their level, preferably `level`. */
function levelFieldOf(sample) {
  const fields = sample.flatMap((record) => lineOf(record).level ?? []);
  return fields.find(isNamedLevel) ?? fields[0];
}

const isNamedLevel = (field) => field.source === "value:/level";

/** A node's `level` parameter reads the field of that name, so for another it becomes a term. Null until `terms` are known. */
function withLevelField(asked, sample, terms) {
  const field = levelFieldOf(sample);
  if (!field || isNamedLevel(field) || levelOf(asked.level) === "other" || terms === false) return asked;
  if (!terms) return null;
  const term = levelTerm(nameOf(field, terms.indexes), asked.level);
  return { ...asked, level: null, q: changed(terms.groups, (texts) => [...texts, term]) };
}

function Finder({ identity, asked, sample, onFind }) {
  const [wanted, setWanted] = useState(asked);
  const [isExpanded, setIsExpanded] = useState(false); // A narrow screen has only the main fields at first.
  useLayoutEffect(() => setWanted(asked), [identity]); // A new form would lose the focus.
  const set = (changes) => setWanted({ ...wanted, ...changes });
  const find = (changes) => onFind({ ...wanted, top: asked.top, ...NOT_AROUND, ...changes });
  const field = (name, label, placeholder) =>
    html`<input
      class=${name}
      aria-label=${label}
      placeholder=${placeholder}
      spellcheck=${false}
      autocapitalize="off"
      value=${wanted[name] ?? ""}
      onInput=${(event) => set({ [name]: event.target.value })}
    />`;
  const submit = (event) => {
    event.preventDefault();
    find(wanted.to ? { follow: null } : {});
  };
  const isLive = asked.follow === "1";
  const range = !asked.to && Object.hasOwn(RANGES, asked.from ?? "") ? (asked.from ?? "") : "custom";
  const hasLevel = asked.level || levelFieldOf(sample);
  const live = { follow: "1", order: null, to: null, from: range === "custom" || !asked.from ? LIVE_RANGE : asked.from };
  const optionsSet = [asked.level, range, asked.order, asked.ignore_case, ...excludedBy(asked)].filter(Boolean).length;
  return html`<form class="line-finder ${isExpanded ? "" : "collapsed"}" onSubmit=${submit}>
    <div class="finder">
      ${field("q", "Filter", "Filter: service=shop level!=INFO status>=500")}
      <${TextFields} asked=${wanted} onInput=${set} />
      <button type="button" class="options" aria-expanded=${isExpanded} onClick=${() => setIsExpanded(!isExpanded)}>
        Options${optionsSet > 0 && ` (${optionsSet})`}
      </button>
      <button class="main">Find</button>
    </div>
    <div class="finder">
      ${hasLevel &&
      html`<select aria-label="Lowest level" value=${asked.level ?? ""} onChange=${(event) => find({ level: event.target.value })}>
        <option value="">All levels</option>
        ${LEVELS.slice(1).map((level) => html`<option value=${level}>${capital(level)} and above</option>`)}
      </select>`}
      <select aria-label="Range of time" value=${range} onChange=${(event) => find({ from: event.target.value, to: null })}>
        ${Object.entries(RANGES).map(([from, text]) => html`<option value=${from}>${text}</option>`)}
        <option value="custom" hidden>Selected time</option>
      </select>
      ${field("from", "From", "From: -10m")} ${field("to", "To", "To: 2026-01-31 12:00")}
      <select
        aria-label="Order"
        value=${asked.order === "asc" ? "asc" : ""}
        onChange=${(event) => find({ order: event.target.value, follow: null })}
      >
        <option value="">Newest first</option>
        <option value="asc">Oldest first</option>
      </select>
      <button type="button" aria-pressed=${isLive} onClick=${() => find(isLive ? { follow: null } : live)}>
        ${isLive ? "Stop following" : "Follow live"}
      </button>
    </div>
  </form>`;
}

/** The terms of the filter, each with a button that removes it. */
function Terms({ groups, onChange }) {
  const texts = new Set(groups.flat().map((term) => term.text));
  if (!texts.size) return null;
  const remove = (text) => onChange(changed(groups, (all) => all.filter((each) => each !== text)));
  return html`<p class="terms">
    ${[...texts].map(
      (text) => html`<button type="button" class="tag data" aria-label="Remove ${text}" onClick=${() => remove(text)}>
        <bdi>${text}</bdi><i>×</i>
      </button>`,
    )}
  </p>`;
}

function Stored(props) {
  const { stream, asked, sample, terms, pattern, actions } = props;
  const { top, ...selection } = asked;
  const found = usePages(stream, { ...selection, by: "query" });
  const known = new Set(namesIn(sample, actions));
  const unknown = new Set((terms ? terms.groups : []).flat().flatMap((term) => (term.indexed || known.has(term.name) ? [] : term.name)));
  return html`<${Results} ...${props} found=${found}>
    <${Removed} starts=${startsOf(stream.all)} from=${asked.from} to=${asked.to} />
    <${LineList} stream=${stream} records=${found.records} isBusy=${found.isBusy} pattern=${pattern} actions=${actions} />
    <${Outcome} found=${found}>
      No retained line matches. ${unknown.size > 0 && !found.mismatches.length && `The newest lines have no field ${list(unknown)}. `}
    <//>
    ${found.records.length > 0 &&
    html`<${Download} name=${stream.name} pages=${found.pages} isAscending=${found.isAscending} />`}
  <//>`;
}

function Live(props) {
  const { stream, asked, pattern, actions } = props;
  const { q, level, from } = asked;
  const found = useLog({ streams: stream.name, q, level, from, ...textsOf(asked) }, true);
  const { records, isBusy, hasSkipped, problem } = found;
  return html`<${Results} ...${props} found=${found}>
    <p class="hint" role="status">
      Live: new lines appear at the top. ${hasSkipped && "Some were skipped: they arrive too fast to display."}
    </p>
    <${LineList} isLive stream=${stream} records=${records} isBusy=${isBusy} pattern=${pattern} actions=${actions} />
    ${records.length > 0
      ? html`<${Download} name=${stream.name} pages=${found.pages} />`
      : !problem && html`<${Empty} title=${isBusy ? "Searching …" : "Nothing so far"} />`}
  <//>`;
}

const fieldsIn = (records) => records.flatMap((record) => lineOf(record).fields).filter((field) => isScalar(field.value));

const namesIn = (records, actions) => (actions ? [...new Set(fieldsIn(records).map(actions.name))].slice(0, NAMES_MAX) : []);

/** The counts around the lines, which are its children. They start after the first lines, which they would delay. */
function Results({ stream, asked, sample, terms, actions, change, found, children }) {
  const [hasBegun, setHasBegun] = useState(false);
  const isRefused = found.problem?.status === 400;
  const isDue = hasBegun && actions && !isRefused;
  useEffect(() => {
    const timer = setTimeout(() => setHasBegun(true), found.records.length || !found.isBusy ? 0 : 1_000);
    return () => clearTimeout(timer);
  }, [found.records.length > 0, found.isBusy]);
  const partOf = (part) => sample.map((record) => lineOf(record)[part]).find(Boolean);
  const nameFor = (field) => (field && actions ? actions.name(field) : null);
  const level = nameFor(partOf("level")) ?? "level";
  const top = asked.top ?? nameFor(partOf("service") ?? sample.flatMap((record) => lineOf(record).rest)[0]);
  const names = useMemo(() => namesIn([...sample, ...found.records], actions), [found.records, actions]);
  const span = useSpan(stream, asked, isDue);
  const counted = span && countingStep(span);
  const counts = useCounts(stream, asked, span && isDue && { by: level, step: counted });
  const isLive = asked.follow === "1";
  const expected = useMemo(() => {
    const passed = isLive && span && asked.from ? Math.max(0, Date.now() - span[1]) : 0;
    return span ? [span[0] + passed, span[1] + passed] : [Date.now() - 3_600_000, Date.now()];
  }, [span, counts.entries]);
  const select = (from, to) => change({ from: written(Math.max(0, from)), to: written(to), follow: null });
  const widen = () => select(2 * span[0] - span[1], 2 * span[1] - span[0]);
  if (isRefused) return html`<${Failure} problem=${found.problem} />`;
  return html`<${Failure} problem=${found.problem} />
    <${Mismatches} reports=${mergeMismatches(found.mismatches, counts.mismatches)} groups=${terms?.groups} onChange=${(q) => change({ q })} />
    <${Histogram}
      ...${{ counts, expected, counted: counted ?? 60_000 }}
      onRange=${select}
      onLevel=${(values, isNegated) => actions.narrow(level, values, isNegated)}
    >
      ${span && asked.to && html`<button type="button" class="quiet" onClick=${widen}>Zoom out</button>`}
    <//>
    <div class="beside">
      <div><${Hints} ...${{ stream, asked, found }} />${children}</div>
      <${TopValues} ...${{ stream, asked, names, isDue }} name=${top} onName=${(top) => change({ top })} onPick=${actions?.narrow} />
    </div>`;
}

/** Return the times to draw, `[start, end]` in ms: those asked for, or else the stream's. Null until known. */
function useSpan(stream, asked, isDue) {
  const [span, setSpan] = useState(null);
  useEffect(() => {
    if (!isDue) return undefined;
    const stop = new AbortController();
    const [from, to] = [estimateOf(asked.from), estimateOf(asked.to)];
    const settle = (times) => {
      const now = Date.now();
      const isRecent = asked.from?.startsWith("-") || asked.follow === "1" || !times.length;
      const end = to ?? (isRecent ? now : Math.max(...times) + 1);
      if (!stop.signal.aborted) setSpan([Math.min(from ?? Math.min(...times, now), end - 1), end]);
    };
    if (from && (to || asked.from.startsWith("-"))) settle([]);
    else endsOf(stream, stop.signal).then(settle, () => settle([]));
    return () => stop.abort();
  }, [Boolean(isDue)]);
  return span;
}

/** Return times from both ends of the partitions, without those of a line with a wrong clock. */
async function endsOf(stream, signal) {
  const filled = stream.all.filter((each) => each.count).slice(0, PARTITIONS_SAMPLED);
  const samples = await Promise.all(filled.flatMap((each) => ["asc", "desc"].map((order) => sampleOf(each, order, signal))));
  return samples.flatMap((records) => {
    const times = records.map((record) => Number(record.timestamp)).sort((a, b) => a - b);
    const median = times[times.length >> 1];
    return times.filter((time) => new Date(time).getFullYear() < 10_000 && Math.abs(time - median) <= 30 * 86_400_000);
  });
}
