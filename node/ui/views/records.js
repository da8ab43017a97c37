// The records of a stream: found by offset, time, key, index or query, or followed as they come.

import { count } from "../format.js";
import { Failure } from "../parts.js";
import { usePages, useTail } from "../reading.js";
import { go, link } from "../router.js";
import { html, useState } from "../vendor/preact.js";
import { Download } from "./download.js";
import { Columns, Outcome } from "./found.js";
import { QueryFields } from "./query.js";
import { Row } from "./record.js";

const WAYS = {
  newest: "Newest first",
  offset: "From offset",
  time: "From time",
  key: "By key",
  index: "By index",
  query: "By query",
};

export function Records({ stream, offset, query }) {
  const asked = offset === undefined ? { ...query } : { by: "offset", q: offset };
  if (!WAYS[asked.by]) asked.by = "newest";
  const isFollowing = asked.by === "newest" && query.follow === "1";
  return html`<${Finder} key=${`${asked.by}/${asked.q}`} stream=${stream} asked=${asked} />
    ${isFollowing
      ? html`<${Tail} stream=${stream} />`
      : html`<${Pages} stream=${stream} asked=${asked} opened=${offset} />`}`;
}

function Finder({ stream, asked }) {
  const [by, setBy] = useState(asked.by);
  const [wanted, setWanted] = useState(asked.q ?? "");
  const [index, setIndex] = useState(asked.index ?? "");
  const [times, setTimes] = useState({ from: asked.from, to: asked.to });
  const path = ["streams", stream.name];
  const choose = (event) => {
    setBy(event.target.value);
    setWanted("");
    if (event.target.value === "newest") go(path);
  };
  const submit = (event) => {
    event.preventDefault();
    go(path, { by, q: wanted, index: by === "index" ? index : null, ...(by === "query" && times) });
  };
  const isFollowing = by === "newest" && asked.follow === "1";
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
      ? html`<a
          class="button"
          role="button"
          aria-pressed=${isFollowing}
          href=${link(path, { follow: isFollowing ? null : "1" })}
          >${isFollowing ? "Stop following" : "Follow live"}</a
        >`
      : by === "query"
      ? html`<${QueryFields}
          asked=${{ q: wanted, ...times }}
          onInput=${({ q, ...time }) => (q === undefined ? setTimes({ ...times, ...time }) : setWanted(q))}
        />`
      : html`<input
            required
            aria-label=${WAYS[by]}
            placeholder=${by === "index" ? "Value" : WAYS[by].split(" ")[1]}
            type=${{ time: "datetime-local", offset: "number" }[by] ?? "text"}
            step=${by === "time" ? "1" : undefined}
            min="0"
            value=${wanted}
            onInput=${(event) => setWanted(event.target.value)}
          />
          <button>Find</button>`}
  </form>`;
}

function Pages({ stream, asked, opened }) {
  const found = usePages(stream, asked);
  return html`<${Failure} problem=${found.problem} />
    ${asked.by === "index" && html`<${Meant} stream=${stream} asked=${asked} />`}
    ${found.records.length > 0 && html`<${Download} key=${JSON.stringify(asked)} name=${stream.name} pages=${found.pages} />`}
    <${List} stream=${stream} records=${found.records} opened=${opened} isBusy=${found.isBusy} />
    <${Outcome} found=${found}>
      ${asked.by === "newest" ? html`<${First} stream=${stream} />` : noneIn(stream)}
    <//>`;
}

const noneIn = ({ name, all }) =>
  all.length > 1
    ? `No retained record in ${name} matches. The other partitions, linked above, were not searched.`
    : "No retained record matches.";

/** An index has the number 4711 and the text "4711" in different places. */
function Meant({ stream, asked: { q, index, type } }) {
  if (!/^(-?\d[\d.eE+-]*|true|false|null)$/.test(q)) return null;
  const value = /\d/.test(q) ? "number" : "value";
  const [meant, other] = type === "text" ? ["text", value] : [value, "text"];
  const query = { by: "index", q, index, type: other === "text" ? "text" : null };
  return html`<p class="hint">
    Searched for the ${meant} ${q}.${" "}
    <a href=${link(["streams", stream.name], query)}>Search for the ${other} ${q}</a>
  </p>`;
}

const First = ({ stream }) =>
  html`Append one from the shell: <code>echo hello | cute produce ${stream.name}</code>`;

function Tail({ stream }) {
  const { records, skipped, problem } = useTail(stream);
  return html`<${Failure} problem=${problem} />
    <p class="hint" role="status">
      ${skipped
        ? `Live. ${count(skipped)} records were skipped: they arrive too fast to display.`
        : "Live: new records appear at the top."}
    </p>
    ${records.length > 0 && html`<${Download} name=${stream.name} pages=${() => [records]} />`}
    <${List} stream=${stream} records=${records} />`;
}

const List = ({ stream, records, opened, isBusy }) =>
  html`${records.length > 0 && html`<${Columns} />`}
  <ul class="records" aria-label="Records" aria-busy=${Boolean(isBusy)}>
    ${records.map(
      (record) => html`<${Row}
        key=${record.offset}
        stream=${stream.name}
        record=${record}
        isOpen=${String(record.offset) === opened}
      />`,
    )}
  </ul>`;
