// The leader's time of a record's append, which is requested when the record is opened.

import { get } from "../api.js";
import { NOTHING, moment } from "../format.js";
import { html, useEffect, useState } from "../vendor/preact.js";

export function AppendTime({ stream, offset }) {
  const [time, setTime] = useState();
  useEffect(() => {
    const stop = new AbortController();
    const query = new URLSearchParams({ offset, until: offset + 1, limit: 1, append_time: 1 });
    get(`v1/streams/${encodeURIComponent(stream)}/records?${query}`, { signal: stop.signal }).then(
      (page) => setTime(page.records[0]?.append_time),
      () => setTime(undefined), // the record was removed
    );
    return () => stop.abort();
  }, [stream, offset]);
  return time === undefined ? NOTHING : html`${moment(time)} <small>${new Date(time).toJSON()}</small>`;
}
