// The partitions of a topic: links to them, and their list.

import { count, plural } from "../format.js";
import { Find, Long } from "../parts.js";
import { link } from "../router.js";
import { sum, topicOf } from "../topics.js";
import { html, useState } from "../vendor/preact.js";
import { StreamTable } from "./streams.js";

const NEAR = 10; // Number of partitions linked before and after this one.

/** Says what the page covers. The links apply the same query to another partition, or to all. */
export function PartitionLinks({ stream, query }) {
  const { all, isWhole } = stream;
  const topic = topicOf(stream.name);
  const number = isWhole ? 0 : all.findIndex((each) => each.name === stream.name);
  const first = Math.max(0, number - NEAR);
  const near = all.slice(first, number + NEAR + 1).map((each) => each.name);
  const queryOfAll = query.by === "offset" || query.around ? {} : query;
  return html`<p role="note" class="partitions">
    ${isWhole
      ? html`<span>All ${count(all.length)} partitions. Show one:</span>`
      : html`<span>
            This is partition ${number} of ${count(all.length)}, which have${" "}
            ${plural(sum(all, (each) => each.count), "record")} in total.
          </span>
          <a class="button" href=${link(["streams", topic], queryOfAll)}>Whole topic</a>`}
    ${near.map(
      (name, at) => html`<a
        class="button"
        href=${link(["streams", name], query)}
        aria-label=${name}
        aria-current=${name === stream.name ? "page" : undefined}
        >${first + at}</a
      >`,
    )}
    ${near.length < all.length && html`<a class="button" href=${link(["streams", topic], { show: "partitions" })}>Others</a>`}
  </p>`;
}

export function Partitions({ stream }) {
  const [wanted, setWanted] = useState("");
  const rows = stream.all.map((each) => ({ ...each, partitions: undefined }));
  return html`<p><${Find} wanted=${wanted} onFind=${setWanted} /></p>
    <${Long} all=${rows} wanted=${wanted} textOf=${(each) => each.name}>
      ${(found) => html`<${StreamTable} label="Partitions" streams=${found} />`}
    <//>`;
}
