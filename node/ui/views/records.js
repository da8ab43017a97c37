// The records of a stream: found by offset, time, key, index, query or text, or followed as they come.

import { count } from "../format.js";
import { Failure } from "../parts.js";
import { useLog, usePages, useTail, withoutIndex } from "../reading.js";
import { go, link } from "../router.js";
import { numbered } from "../topics.js";
import { html, useMemo, useState } from "../vendor/preact.js";
import { Download } from "./download.js";
import { Columns, Outcome, layoutOf } from "./found.js";
import { Mismatches } from "./mismatches.js";
import { Hints, QueryFields, Scanned, filterOf } from "./query.js";
import { Row } from "./record.js";
import { Removed, startsOf } from "./removed.js";
import { TextFields, hasText, patternOf, textsOf } from "./text_search.js";

const WAYS = {
  newest: "Newest first",
  offset: "From offset",
  time: "From time",
  key: "By key",
  index: "By index",
  query: "By query",
};

/** With `isChosen` the stream opens in another view, so addresses must name this one. */
export function Records({ stream, offset, query, isChosen }) {
  const asked = offset === undefined ? { ...query } : { by: "offset", q: offset };
  if (isChosen) asked.show = "records";
  if (!WAYS[asked.by]) asked.by = "newest";
  const isFollowing = asked.by === "newest" && query.follow === "1";
  return html`<${Finder} key=${JSON.stringify(asked)} stream=${stream} asked=${asked} />
    ${isFollowing
      ? html`<${stream.isWhole ? TopicTail : Tail} stream=${stream} />`
      : html`<${Pages} stream=${stream} asked=${asked} opened=${offset} />`}`;
}

function Finder({ stream, asked }) {
  const [by, setBy] = useState(asked.by);
  const [wanted, setWanted] = useState(asked.q ?? "");
  const [index, setIndex] = useState(asked.index ?? "");
  const [times, setTimes] = useState({ from: asked.from, to: asked.to });
  const { show } = asked;
  const [text, setText] = useState(textsOf(asked));
  const path = ["streams", stream.name];
  const choose = (event) => {
    setBy(event.target.value);
    setWanted("");
    if (event.target.value === "newest") go(path, { show });
  };
  const submit = (event) => {
    event.preventDefault();
    const way = { by, q: wanted, index: by === "index" ? index : null, ...(by === "query" && times) };
    go(path, { show, ...way, ...text });
  };
  const isFollowing = by === "newest" && asked.follow === "1";
  const filter = filterOf(asked);
  const live =
    hasText(asked) || filter
      ? link(["log"], { streams: stream.name, ...filter, ...textsOf(asked), follow: "1" })
      : link(path, { show, follow: isFollowing ? null : "1" });
  return html`<form class="finder" onSubmit=${submit}>
    <select aria-label="Which records" value=${by} onChange=${choose}>
      ${Object.entries(WAYS).map(([key, text]) => html`<option value=${key}>${text}</option>`)}
    </select>
    ${by === "index" &&
    html`<input
      required
      aria-label="Index"
      placeholder="Index"
      value=${index}
      onInput=${(event) => setIndex(event.target.value)}
    />`}
    ${by === "newest"
      ? null
      : by === "query"
      ? html`<${QueryFields}
          asked=${{ q: wanted, ...times }}
          onInput=${({ q, ...time }) => (q === undefined ? setTimes({ ...times, ...time }) : setWanted(q))}
        />`
      : html`<input
            required
            aria-label=${WAYS[by]}
            placeholder=${{ index: "Value", time: "-1h, 2026-01-31 12:00" }[by] ?? WAYS[by].split(" ")[1]}
            type=${by === "offset" ? "number" : "text"}
            min="0"
            value=${wanted}
            onInput=${(event) => setWanted(event.target.value)}
          />`}
    <${TextFields} asked=${text} onInput=${(changed) => setText({ ...text, ...changed })} />
    <button>Find</button>
    ${(by === "newest" || filter) &&
    html`<a class="button" role="button" aria-pressed=${isFollowing} href=${live}
      >${isFollowing ? "Stop following" : "Follow live"}</a
    >`}
  </form>`;
}

function Pages({ stream, asked, opened }) {
  const found = usePages(stream, asked);
  const pattern = useMemo(() => patternOf(asked), [asked.contains, asked.ignore_case]);
  const starts = startsOf(stream.isWhole ? stream.all : [stream]);
  const reachesStart = asked.by === "newest" ? !(found.more || found.isBusy) : asked.by !== "offset";
  return html`<${Failure} problem=${found.problem} />
    ${reachesStart && html`<${Removed} starts=${starts} from=${asked.by === "time" ? asked.q : asked.from} to=${asked.to} />`}
    <${Mismatches} reports=${found.mismatches} />
    ${asked.by === "query" && html`<${Scanned} stream=${stream} q=${asked.q} /><${Hints} ...${{ stream, asked, found }} />`}
    ${found.records.length > 0 &&
    html`<${Download} key=${JSON.stringify(asked)} name=${stream.name} pages=${found.pages} isAscending=${found.isAscending} />`}
    <${List} stream=${stream} records=${found.records} opened=${opened} isBusy=${found.isBusy} pattern=${pattern} />
    <${Outcome} found=${found}>
      ${asked.by === "newest" && !hasText(asked) ? html`<${First} stream=${stream} />` : noneIn(stream)}
    <//>`;
}

const noneIn = (stream) =>
  stream.all.length > 1 && !stream.isWhole
    ? `No retained record in ${stream.name} matches. The other partitions, linked above, were not searched.`
    : "No retained record matches.";

const First = ({ stream }) =>
  html`Append one from the shell: <code>echo hello | cute produce ${stream.name}</code>`;

function Tail({ stream }) {
  const { records, skipped, isPartial, problem } = useTail(stream);
  return html`<${Live} ...${{ stream, records, isPartial, problem }} skipped=${skipped && count(skipped)} />`;
}

/** The global order also covers partitions that are added meanwhile. */
function TopicTail({ stream }) {
  const { records: logged, hasSkipped, isPartial, problem } = useLog({ streams: stream.name }, true);
  const records = useMemo(() => logged.map(withoutIndex), [logged]);
  return html`<${Live} ...${{ stream, records, isPartial, problem }} skipped=${hasSkipped && "Some"} />`;
}

const Live = ({ stream, records, skipped, isPartial, problem }) =>
  html`<${Failure} problem=${problem} />
    <p class="hint" role="status">
      ${skipped
        ? `Live. ${skipped} records were skipped: they arrive too fast to display.`
        : "Live: new records appear at the top."}
    </p>
    ${records.length > 0 && html`<${Download} name=${stream.name} pages=${() => [records]} isPartial=${isPartial} />`}
    <${List} stream=${stream} records=${records} />`;

const List = ({ stream, records, opened, isBusy, pattern }) =>
  html`${records.length > 0 && html`<${Columns} records=${records} />`}
  <ul class="records ${layoutOf(records)}" aria-label="Records" aria-busy=${Boolean(isBusy)}>
    ${records.map(
      (record) => html`<${Row}
        key=${`${record.stream}/${record.offset}`}
        stream=${record.stream ?? stream.name}
        label=${record.stream && numbered(record.stream)}
        pattern=${pattern}
        record=${record}
        isOpen=${String(record.offset) === opened}
      />`,
    )}
  </ul>`;
