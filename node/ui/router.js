// Which view the address means: `#/streams/orders?by=key&q=c7`.

import { store } from "./store.js";
import { numbered } from "./topics.js";

export const place = store(read());

addEventListener("hashchange", () => place.set(read()));

function read() {
  const [path, query] = location.hash.replace(/^#?\/?/, "").split("?");
  const parameters = new URLSearchParams(query);
  const excludes = parameters.getAll("excludes"); // The only parameter that can be repeated.
  return {
    path: path.split("/").filter(Boolean).map(decoded),
    query: { ...Object.fromEntries(parameters), ...(excludes.length > 0 && { excludes }) },
  };
}

/** A part with an invalid escape, such as `100%`, stands for itself. */
function decoded(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

export function link(path, query = {}) {
  const pairs = Object.entries(query).flatMap(([name, values]) => [values].flat().map((value) => [name, value]));
  const given = pairs.filter(([, value]) => value != null && value !== "");
  const text = new URLSearchParams(given).toString();
  return `#/${path.map(encodeURIComponent).join("/")}${text && `?${text}`}`;
}

export const go = (path, query) => location.assign(link(path, query));

/** Return the link to a record. It names the partition, so it stays right if the stream becomes a topic. */
export const recordLink = (stream, offset) => link(["streams", numbered(stream), String(offset)]);
