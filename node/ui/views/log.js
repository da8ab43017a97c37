// The global order: the records of many streams as they were committed, the newest first.

import { plural } from "../format.js";
import { Empty, Failure } from "../parts.js";
import { isTime, useLog } from "../reading.js";
import { go, link } from "../router.js";
import { html, useMemo, useState } from "../vendor/preact.js";
import { OpenLetters } from "./dead_letters.js";
import { Download } from "./download.js";
import { Columns, Outcome, layoutOf } from "./found.js";
import { Mismatches } from "./mismatches.js";
import { Row } from "./record.js";
import { Removed } from "./removed.js";
import { TextFields, patternOf, textsOf } from "./text_search.js";

export function Log({ query }) {
  const { q, key, until, jump, group, origin } = query;
  const asked = { streams: query.streams || "*", q, key, ...textsOf(query), until, jump, group, origin };
  const isFollowing = query.follow === "1";
  const identity = JSON.stringify([asked, isFollowing]);
  return html`<h1>Log</h1>
    ${group && html`<${OpenLetters} stream=${asked.streams} group=${group} origin=${origin} />`}
    <${Finder} key=${identity} asked=${asked} isFollowing=${isFollowing} />
    <${Found} key=${`found ${identity}`} asked=${asked} isFollowing=${isFollowing} />`;
}

function Finder({ asked, isFollowing }) {
  const [wanted, setWanted] = useState(asked);
  const field = (name, label) =>
    html`<input
      aria-label=${label}
      placeholder=${label}
      value=${wanted[name] ?? ""}
      onInput=${(event) => setWanted({ ...wanted, [name]: event.target.value })}
    />`;
  const submit = (event) => {
    event.preventDefault();
    go(["log"], { ...wanted, streams: wanted.streams.trim(), jump: null });
  };
  return html`<form class="finder" onSubmit=${submit}>
    ${field("streams", "Streams: orders-*,stock")} ${field("q", "Filter: level=ERROR")} ${field("key", "Key")}
    ${field("until", "Up to index or time: -10m")}
    <${TextFields} asked=${wanted} onInput=${(changed) => setWanted({ ...wanted, ...changed })} />
    <button>Find</button>
    <a
      class="button"
      role="button"
      aria-pressed=${isFollowing}
      href=${link(["log"], { ...asked, until: null, jump: null, follow: isFollowing ? null : "1" })}
      >${isFollowing ? "Stop following" : "Follow live"}</a
    >
  </form>`;
}

function Found({ asked, isFollowing }) {
  const found = useLog(asked, isFollowing);
  const { records, streams, isBusy, hasSkipped, problem } = found;
  const pattern = useMemo(() => patternOf(asked), []);
  return html`<${Failure} problem=${problem} />
    <p class="hint" role="status">
      ${streams !== undefined && `${plural(streams, "stream")}, in commit order. `}
      ${asked.group && html`<${OfGroup} asked=${asked} />`}
      ${isFollowing && "Live: new records appear at the top. "}
      ${hasSkipped && "Some were skipped: they arrive too fast to display."}
      ${isTime(asked.until) && (asked.jump || !records.length) && html`<${Jump} asked=${asked} />`}
    </p>
    <${Mismatches} reports=${found.mismatches} />
    <${Removed} starts=${found.trimmed} to=${isTime(asked.until) ? asked.until : null} />
    ${records.length > 0 &&
    html`<${Download} name="log" pages=${isFollowing ? () => [records] : found.pages} isPartial=${found.isPartial} />
      <${Columns} isLog records=${records} />`}
    <ul class="records ${layoutOf(records)}" aria-label="Records" aria-busy=${Boolean(isBusy)}>
      ${records.map(
        (record) => html`<${Row}
          key=${`${record.id}/${record.offset}`}
          stream=${record.stream}
          record=${record}
          pattern=${pattern}
        />`,
      )}
    </ul>
    ${!isFollowing &&
    html`<${Outcome} found=${found}>
      ${streams ? "No retained record matches." : `No stream matches ${asked.streams}.`}
    <//>`}
    ${isFollowing &&
    !records.length &&
    !problem &&
    html`<${Empty} title=${isBusy ? "Searching …" : "Nothing so far"}>
      ${streams === 0 && `No stream matches ${asked.streams}.`}
    <//>`}`;
}

const OfGroup = ({ asked }) =>
  html`Only the dead letters of group ${asked.group}${asked.origin && ` from ${asked.origin}`}.${" "}
    ${asked.origin && html`<a href=${link(["log"], { ...asked, origin: null })}>Show all of the group</a> · `}
    <a href=${link(["log"], { ...asked, group: null, origin: null })}>Show all records</a>${" "}`;

/** Records of an earlier time may be anywhere, and in a long log the search for them takes long. */
const Jump = ({ asked }) =>
  asked.jump
    ? html`Records after the first one with a later time are excluded, whatever their timestamps.${" "}
        <a href=${link(["log"], { ...asked, jump: null })}>Search them too</a>`
    : html`The search begins with the newest record.${" "}
        <a href=${link(["log"], { ...asked, jump: "1" })}>Jump to where that time was first reached</a>`;
