// The groups that a change to a stream affects: by a position, a pattern, or a Kafka subscription.

import { briefList, plural } from "../format.js";
import { getListing } from "../listings.js";
import { live } from "../live.js";
import { usePolled, useStore } from "../store.js";
import { coversAny, isOnPattern, numbered, topicOf } from "../topics.js";
import { html } from "../vendor/preact.js";

export const READERS_PERIOD_MS = 3_000;
const NAMED_MAX = 100;

/**
 * Return the readers of some partitions of one topic, as `{name, positions, patterns, onPatterns, hasKafkaMembers}`.
 * `onPatterns` are the positions on `patterns`. A group that has none of these reads only other partitions so far.
 */
export async function findReaders(names, signal) {
  const topic = topicOf(names[0]);
  const streams = names.length > 1 ? topic : numbered(names[0]);
  const [positioned, subscribed] = await Promise.all([
    getListing("v1/groups", { streams, global_order: 1 }, signal),
    getListing("v1/groups", { stream: numbered(names[0]) }, signal),
  ]);
  const readers = new Map();
  for (const { name, streams: all, members = [] } of subscribed.groups) {
    if (!all.some((each) => topicOf(each.stream) === topic)) continue;
    readers.set(name, { name, positions: [], patterns: [], onPatterns: [], hasKafkaMembers: members.length > 0 });
  }
  const wanted = new Set(names.map(numbered));
  for (const { name, streams: all } of positioned.groups) {
    const positions = all.filter((each) => wanted.has(numbered(each.stream)));
    const onPatterns = all.filter((each) => isOnPattern(each) && coversAny(each, names));
    const patterns = onPatterns.map((each) => each.stream.slice(1));
    if (positions.length || patterns.length) readers.set(name, { ...readers.get(name), name, positions, patterns, onPatterns });
  }
  return [...readers.values()];
}

const willReceive = (reader) => reader.positions.length > 0 || reader.patterns.length > 0 || reader.hasKafkaMembers;

function labelOf({ name, patterns, hasKafkaMembers }) {
  if (patterns.length) return `${name} (on ${patterns.join(",")})`;
  return hasKafkaMembers ? `${name} (Kafka)` : name;
}

/** The groups that will get new records in the partitions `names` of one topic, other than `except`. */
export function Receivers({ names, except, what }) {
  const { isAdmin } = useStore(live);
  const { data, problem } = usePolled((signal) => findReaders(names, signal), READERS_PERIOD_MS, [names.join()]);
  if (!data) return problem ? html`<p><${Unchecked} problem=${problem} /></p>` : html`<div class="loading"></div>`;
  const readers = data.filter((each) => each.name !== except);
  const certain = readers.filter(willReceive).map(labelOf);
  const possible = readers.filter((each) => !willReceive(each)).map(labelOf);
  const noun = except ? "other group" : "group";
  return html`<ul class="changes">
    <li>
      ${certain.length
        ? html`<b>${plural(certain.length, noun)} will get ${what}: ${briefList(certain, NAMED_MAX)}.</b>`
        : `No ${noun} is known to read ${what}.`}
    </li>
    ${possible.length > 0 &&
    html`<li>Groups with a position only in other partitions may get ${what}: ${briefList(possible, NAMED_MAX)}.</li>`}
    ${!isAdmin && html`<li>Groups and patterns that your token may not read are not listed.</li>`}
  </ul>`;
}

const Unchecked = ({ problem }) => html`<b role="alert">The groups could not be checked: ${problem.message}.</b>`;
