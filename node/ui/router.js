// Which view the address means: `#/streams/orders?by=key&q=c7`.

import { store } from "./store.js";

export const place = store(read());

addEventListener("hashchange", () => place.set(read()));

function read() {
  const [path, query] = location.hash.replace(/^#?\/?/, "").split("?");
  return {
    path: path.split("/").filter(Boolean).map(decodeURIComponent),
    query: Object.fromEntries(new URLSearchParams(query)),
  };
}

export function link(path, query = {}) {
  const given = Object.entries(query).filter(([, value]) => value != null && value !== "");
  const text = new URLSearchParams(given).toString();
  return `#/${path.map(encodeURIComponent).join("/")}${text && `?${text}`}`;
}

export const go = (path, query) => location.assign(link(path, query));
