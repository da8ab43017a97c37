// One stream: its records, who reads them, what finds them, and how it is set.

import { get } from "../api.js";
import { count, plural, size } from "../format.js";
import { areLines } from "../lines.js";
import { getListing, useRows } from "../listings.js";
import { ForAdmins } from "../live.js";
import { Ago, Empty, Growth, Immutable, Loaded } from "../parts.js";
import { partitionsOf, useStreams } from "../rates.js";
import { link } from "../router.js";
import { inWords, kept } from "../settings.js";
import { usePolled } from "../store.js";
import { html, useEffect, useState } from "../vendor/preact.js";
import { OpenLetters } from "./dead_letters.js";
import { Positions, positionsOf } from "./groups.js";
import { CreateIndex, DropIndex } from "./index_dialogs.js";
import { IndexTable } from "./indexes.js";
import { Lines, sampleOf } from "./lines.js";
import { Records } from "./records.js";
import { AlterStream, DeleteStream, TrimStream } from "./stream_dialogs.js";

const TABS = { lines: "Log lines", records: "Records", groups: "Groups", indexes: "Indexes", settings: "Settings" };
const NEAR = 10; // Number of partitions linked before and after this one.

export function Stream({ path: [name, offset], query }) {
  const streams = useStreams({ streams: name.split("@")[0] });
  const found = streams.data?.find((each) => each.name === name);
  const stream = found && { ...found, all: partitionsOf(found, streams.data) };
  if (streams.data && !stream) {
    return html`<h1 class="data">${name}</h1>
      <${Empty} title="There is no such stream">
        It was deleted, or the name is misspelt. <a href="#/streams">All streams</a>
      <//>`;
  }
  return html`<${Loaded} from=${{ ...streams, data: stream }}>
    ${() => html`<${Whole} stream=${stream} offset=${offset} query=${query} />`}
  <//>`;
}

function Whole({ stream, offset, query }) {
  const [Open, setOpen] = useState(null);
  const sample = useSample(stream);
  // The log view covers all partitions, so it is not for an address that names one.
  const usual = sample && stream.name === stream.all[0].name && areLines(sample) ? "lines" : "records";
  const isOfOne = stream.all.length > 1 && query.by && query.all !== "1";
  const isOfRecords = offset !== undefined || isOfOne || ["offset", "time", "key", "index"].includes(query.by);
  const tab = TABS[query.show] ? query.show : isOfRecords ? "records" : sample && usual;
  const Shown = { lines: sample && Lines, records: Records, groups: Groups, indexes: Indexes, settings: Settings }[tab];
  const button = (dialog, text, kind) =>
    html`<button type="button" class=${kind} onClick=${() => setOpen(() => dialog)}>${text}</button>`;
  return html`<div class="heading">
      <div class="title"><h1 class="data">${stream.name}</h1><${Immutable} stream=${stream} /></div>
      <${ForAdmins}>
        ${button(AlterStream, "Alter")}
        ${stream.config.immutable !== true && [button(TrimStream, "Trim"), button(DeleteStream, "Delete", "danger")]}
      <//>
    </div>
    <dl class="strip">
      <${Fact} name="Records">${count(stream.count)}<//>
      <${Fact} name="Size">${size(stream.bytes)}<//>
      <${Fact} name="Growth"><${Growth} perSecond=${stream.perSecond} /><//>
      <${Fact} name="Newest"><${Ago} at=${stream.last_timestamp} /><//>
      <${Fact} name="Next offset">${count(stream.high_watermark)}<//>
      <${Fact} name="Retention">${kept(stream.config)}<//>
    </dl>
    ${stream.all.length > 1 && tab && tab !== "lines" && html`<${OneOfSeveral} stream=${stream} query=${query} />`}
    ${offset === undefined && html`<${OpenLetters} key=${`letters ${stream.id}`} stream=${stream.name} />`}
    <nav class="tabs" aria-label="Stream views">
      ${Object.entries(TABS).map(
        ([key, text]) =>
          html`<a
            href=${link(["streams", stream.name], { show: key === usual && sample ? null : key })}
            aria-current=${key === tab ? "page" : undefined}
            >${text}</a
          >`,
      )}
    </nav>
    ${Shown
      ? html`<${Shown} key=${stream.id} ...${{ stream, offset, query, sample }} isChosen=${usual === "lines"} />`
      : html`<div class="loading"></div>`}
    ${Open && html`<${Open} stream=${stream} onClose=${() => setOpen(null)} />`}`;
}

/** Return some of the newest records, by which the view is chosen; null until they are read. */
function useSample(stream) {
  const [sample, setSample] = useState(null);
  const filled = [stream, ...stream.all].find((each) => each.count);
  useEffect(() => {
    const stop = new AbortController();
    const reading = filled ? sampleOf(filled, "desc", stop.signal) : Promise.resolve([]);
    reading.then(setSample, () => stop.signal.aborted || setSample([])); // The view reports the error.
    return () => stop.abort();
  }, [stream.id, Boolean(filled)]);
  return sample;
}

/** The view shows one partition; the links apply the same query to the others. */
function OneOfSeveral({ stream, query }) {
  const number = stream.all.findIndex((each) => each.name === stream.name);
  const records = stream.all.reduce((sum, each) => sum + each.count, 0);
  const near = stream.all.filter((_, at) => at !== number && Math.abs(at - number) <= NEAR);
  return html`<p role="note">
    This is partition ${number} of ${count(stream.all.length)}, which have ${plural(records, "record")} in total.${" "}
    ${query.all === "1" ? "This search covers all. Show one:" : "Each is shown separately:"}${" "}
    ${near.map((each) => html`<a class="data" href=${link(["streams", each.name], { ...query, all: null })}>${each.name}</a> `)}
    ${near.length < stream.all.length - 1 && html`<a href="#/streams">and others</a>`}
  </p>`;
}

const Fact = ({ name, children }) =>
  html`<div>
    <dt>${name}</dt>
    <dd>${children}</dd>
  </div>`;

function Groups({ stream }) {
  const streams = stream.name.includes("@") ? stream.name : `${stream.name}@0`;
  const groups = useRows((filters, signal) => getListing("v1/groups", { ...filters, streams, waits: 1 }, signal), "");
  return html`<${Loaded} from=${groups}>
    ${({ groups: all }) => {
      const found = all.flatMap(positionsOf).filter((each) => each.stream === stream.name);
      if (found.length) return html`<${Positions} positions=${found} paging=${groups.paging} />`;
      return html`<${Empty} title="No group reads this stream">
        A group tracks its consumers' offset. It is created by its first commit or lease.
      <//>`;
    }}
  <//>`;
}

function Indexes({ stream }) {
  const [dialog, setDialog] = useState(null);
  const path = `v1/streams/${encodeURIComponent(stream.name)}/indexes`;
  const indexes = usePolled((signal) => get(path, { signal }), 2_000, [path]);
  const close = () => setDialog(null);
  const drop = (index) =>
    html`<button
      type="button"
      class="quiet"
      onClick=${() =>
        setDialog(html`<${DropIndex} stream=${stream} index=${index} onClose=${close} />`)}
    >
      Drop
    </button>`;
  const create = () => setDialog(html`<${CreateIndex} stream=${stream} onClose=${close} />`);
  return html`<${Loaded} from=${indexes}>
      ${({ indexes: all }) =>
        all.length
          ? html`<${IndexTable}
              indexes=${all.map((index) => ({ ...index, stream: stream.name }))}
              action=${(index) => html`<${ForAdmins}>${drop(index)}<//>`}
            />`
          : html`<${Empty} title="No index on this stream">
              An index finds records by key, by a header, or by a field in their value.
            <//>`}
    <//>
    <${ForAdmins}><p><button type="button" onClick=${create}>Create an index</button></p><//>
    ${dialog}`;
}

function Settings({ stream }) {
  return html`<dl class="facts">
    ${Object.entries(stream.config).map(
      ([name, value]) => html`<dt class="data">${name}</dt>
        <dd>${inWords(name, value)}</dd>`,
    )}
  </dl>`;
}
