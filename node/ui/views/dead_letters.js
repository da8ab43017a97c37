// Dead letters: their counts, the list of open ones, and resending and dismissing them.

import { get, send } from "../api.js";
import { NOTHING, briefList, count, plural } from "../format.js";
import { Ago, Dialog, Loaded, Table } from "../parts.js";
import { link, recordLink } from "../router.js";
import { usePolled } from "../store.js";
import { covers, isSamePartition, sum, topicOf } from "../topics.js";
import { html, useState } from "../vendor/preact.js";
import { Receivers } from "./readers.js";

const FIRST = 10;
const MOST = 1_000; // The most that one request lists or dismisses.
const PAGES = 10;
const JOB_CHARS = 80;
const TOPICS_CHECKED = 10; // Streams whose groups a resend names.

const pathOf = (stream, action) => `v1/streams/${encodeURIComponent(stream)}/${action}`;

/** Where a dead letter came from; undefined if the record is not a dead letter. */
export const originOf = (record) => record.headers?.["cute-stream"];

/** Return the response of `GET /v1/dead-letters`. */
export function useDeadLetters(isWanted) {
  const ask = async (signal) => (isWanted ? get("v1/dead-letters", { signal }) : undefined);
  return usePolled(ask, 2_000, [isWanted]).data ?? { streams: [], is_complete: false };
}

/** Return the number of a group's open letters; with `origin`, only of that stream's jobs. */
const countOf = ({ sources }, group, origin) =>
  sources
    .filter((each) => each.group === group && (!origin || isSamePartition(each.origin, origin)))
    .reduce((sum, each) => sum + each.open, 0);

/** Links to the open dead letters that a group made of the jobs of one stream, or with `totals` one topic. */
export function DeadLetters({ of: { group, stream: name, jobs, totals }, found }) {
  if (!jobs) return null;
  const isOwn = (source) => source.group === group && (totals ? covers : isSamePartition)(name, source.origin);
  const links = found.streams.flatMap((counted) => {
    const { stream, open } = counted;
    const sources = counted.sources.filter(isOwn);
    const own = sum(sources, (each) => each.open);
    if (!own) return [];
    const origin = sources.length === 1 ? sources[0].origin : null;
    const address = own < open ? link(["log"], { streams: stream, group, origin }) : link(["streams", stream]);
    return [html`<a class="dead" href=${address}>${count(own)}${found.is_complete ? "" : "+"} in ${stream}</a>`];
  });
  return links.length ? links : html`<i>${found.is_complete ? "none" : "…"}</i>`;
}

/** The open letters of each partition that `stream` covers; with `group` and perhaps `origin`, only theirs. */
export function OpenLetters({ stream, group, origin }) {
  const covered = useDeadLetters(true).streams.filter((each) => covers(stream, each.stream));
  return covered.map((counted) => {
    const open = group ? countOf(counted, group, origin) : counted.open;
    return open > 0 && html`<${List} key=${counted.stream} stream=${counted.stream} ...${{ group, origin, open }} />`;
  });
}

/** Return a page with the first `limit` letters that match, joined from several if they are rare. */
async function firstLetters(stream, filter, limit, signal) {
  const given = Object.fromEntries(Object.entries(filter).filter(([, value]) => value));
  let found = { letters: [], next_offset: 0 };
  for (let pages = 0; pages < PAGES && found.next_offset !== null && found.letters.length < limit; pages += 1) {
    const query = new URLSearchParams({ ...given, offset: found.next_offset, limit: limit - found.letters.length });
    const page = await get(`${pathOf(stream, "dead-letters")}?${query}`, { signal });
    found = { ...page, letters: found.letters.concat(page.letters) };
  }
  return found;
}

function List({ stream, group, origin, open }) {
  const [error, setError] = useState("");
  const [limit, setLimit] = useState(FIRST);
  const [chosen, setChosen] = useState(null);
  const ask = (signal) => firstLetters(stream, { group, origin, error }, limit, signal);
  const buttons = (page, letters, suffix = "") => {
    const choose = (Action) => () => setChosen({ Action, page, records: letters.map((each) => each.record) });
    return html`${letters.every((each) => each.may_resend) &&
    html`<button type="button" onClick=${choose(ResendOpen)}>Resend${suffix}</button>`}
    ${" "}${page.may_dismiss && html`<button type="button" onClick=${choose(Dismiss)}>Dismiss${suffix}</button>`}`;
  };
  return html`<section class="letters" aria-label="Open dead letters">
    <header>
      <h2>${plural(open, "open dead letter")}${stream.includes("@") && ` in ${stream}`}</h2>
      <input
        type="search"
        placeholder="Find by error"
        aria-label="Find by error"
        value=${error}
        onInput=${(event) => setError(event.target.value)}
      />
    </header>
    <${Loaded} from=${usePolled(ask, 2_000, [stream, group, origin, error, limit])}>
      ${(page) => html`<${Table}
          label="Open dead letters"
          columns=${[["Letter", "number"], ["Failed", "wide"], ["Group", "wide"], ["Job", "wide"], ["Error"], [""]]}
        >
          ${page.letters.map(
            (letter) => html`<${Row} key=${letter.record.offset} stream=${stream} record=${letter.record}>
              ${buttons(page, [letter])}
            <//>`,
          )}
        <//>
        <p class="rest">
          ${!page.letters.length && "No match. "}
          ${page.letters.length > 1 && buttons(page, page.letters, ` these ${count(page.letters.length)}`)}${" "}
          ${page.next_offset !== null &&
          page.letters.length < open &&
          (page.letters.length === limit && limit < MOST
            ? html`<button type="button" onClick=${() => setLimit(10 * limit)}>Show more</button>`
            : html`Only the oldest were searched. To list all: <code>cute group dead-letters ${stream}</code>`)}
        </p>`}
    <//>
    ${chosen && html`<${chosen.Action} stream=${stream} ...${chosen} onClose=${() => setChosen(null)} />`}
  </section>`;
}

const Row = ({ stream, record, children }) =>
  html`<tr>
    <th scope="row" class="number">
      <a href=${recordLink(stream, record.offset)}>${count(record.offset)}</a>
    </th>
    <td class="wide"><${Ago} at=${record.timestamp} /></td>
    <td class="wide data">${record.headers["cute-group"] ?? NOTHING}</td>
    <td class="wide data job">${record.value?.slice(0, JOB_CHARS) || NOTHING}</td>
    <td class="data why">${record.headers["cute-error"] || NOTHING}</td>
    <td class="number">${children}</td>
  </tr>`;

/** The state of one dead letter, and what the token may do with it. */
export function LetterActions({ stream, record }) {
  const [Action, setAction] = useState(null);
  const query = new URLSearchParams({ state: "all", offset: record.offset, until: record.offset + 1 });
  const path = `${pathOf(stream, "dead-letters")}?${query}`;
  const page = usePolled((signal) => get(path, { signal }), 10_000, [path]).data;
  const letter = page?.letters[0];
  if (!letter) return null;
  const button = (dialog, text) => html`<button type="button" onClick=${() => setAction(() => dialog)}>${text}</button>`;
  return html`<div class="does letter">
    <span>This dead letter ${letter.state === "open" ? "is" : "was"} ${letter.state}.</span>
    ${letter.may_resend && button(letter.state === "open" ? ResendOpen : ResendAgain, "Resend")}
    ${letter.state === "open" && page.may_dismiss && button(Dismiss, "Dismiss")}
    ${Action && html`<${Action} stream=${stream} page=${page} records=${[record]} onClose=${() => setAction(null)} />`}
  </div>`;
}

const ResendOpen = (props) => html`<${Resend} ...${props} ifOpen=${true} />`;
const ResendAgain = (props) => html`<${Resend} ...${props} ifOpen=${false} />`;

function Resend({ stream, page, records, ifOpen, onClose }) {
  const isOne = records.length === 1;
  const [allGroups, setAllGroups] = useState(false);
  const condition = { if_open: ifOpen, stream_id: page.id, ...(allGroups && { all_groups: true }) };
  const resend = ({ offset }) => send("POST", pathOf(stream, "resend"), { offset, ...condition });
  const resendOne = async () => {
    const receipt = await resend(records[0]);
    const place = `${receipt.stream}, offset ${count(receipt.first_offset)}`;
    return receipt.duplicate ? `Already resent: ${place}.` : `Resent: ${place}.`;
  };
  const resendAll = async () => {
    let resent = 0;
    let unverified;
    for (const record of records) {
      try {
        if (!(await resend(record)).duplicate) resent += 1;
      } catch (problem) {
        if (problem.reason === "unverified_origin") unverified ??= problem;
        else if (problem.code !== "condition_failed") throw problem; // Otherwise it is no longer open.
      }
    }
    if (unverified) throw unverified;
    return `Resent ${plural(resent, "job")}.`;
  };
  const origins = [...new Set(records.map(originOf))];
  const title = isOne ? "Resend this record" : `Resend ${plural(records.length, "record")}`;
  return html`<${Dialog} title=${title} verb="Resend" act=${isOne ? resendOne : resendAll} onClose=${onClose}>
    <p>
      ${isOne ? "The" : "Each"} record is appended to${" "}
      ${origins.length > 1 ? "its job's stream" : html`<a href=${link(["streams", origins[0]])}>${origins[0]}</a>`},
      with its key and its original headers. Every group on that stream receives it as a new record.
    </p>
    <${OtherGroups} letters=${records} />
    <p>
      <label>
        <input type="checkbox" checked=${allGroups} onChange=${(event) => setAllGroups(event.target.checked)} />
        ${" "}Resend to all groups, even if others repeat their work
      </label>
    </p>
    ${!ifOpen && html`<p>This letter is not open: its job may already have run.</p>`}
    <p>
      ${isOne ? "This" : "Each"} dead letter stays until retention or a trim removes it. It is marked as resent.
    </p>
  <//>`;
}

/** The groups that get resent records although the jobs did not fail for them. */
function OtherGroups({ letters }) {
  const distinct = (values) => [...new Set(values)];
  const topics = distinct(letters.map(originOf).map(topicOf));
  const unchecked = topics.slice(TOPICS_CHECKED);
  const receiversIn = (topic) => {
    const own = letters.filter((letter) => topicOf(originOf(letter)) === topic);
    const groups = distinct(own.map((letter) => letter.headers["cute-group"]));
    return html`<${Receivers}
      key=${topic}
      names=${distinct(own.map(originOf))}
      except=${groups.length === 1 ? groups[0] : undefined}
      what=${letters.length === 1 ? "this record" : `records in ${topic}`}
    />`;
  };
  return html`${topics.slice(0, TOPICS_CHECKED).map(receiversIn)}
    ${unchecked.length > 0 && html`<p><b>The groups of ${briefList(unchecked, TOPICS_CHECKED)} were not checked.</b></p>`}`;
}

function Dismiss({ stream, page, records, onClose }) {
  const act = async () => {
    const offsets = records.map((record) => record.offset);
    const dismissed = await send("POST", pathOf(stream, "dismiss"), { offsets, stream_id: page.id });
    return `Dismissed ${plural(dismissed.offsets.length, "dead letter")}.`;
  };
  const title = `Dismiss ${plural(records.length, "dead letter")}`;
  return html`<${Dialog} title=${title} verb="Dismiss" act=${act} onClose=${onClose}>
    <p>A dismissed letter is no longer counted or listed. Its record stays in ${stream}, where you can still resend it.</p>
  <//>`;
}
