// Values that several parts of the page show, and polling.

import { useEffect, useReducer, useState } from "./vendor/preact.js";

export function store(value) {
  const listeners = new Set();
  return {
    get: () => value,
    set(next) {
      value = next;
      for (const listener of listeners) listener();
    },
    subscribe(listener) {
      listeners.add(listener);
      return () => listeners.delete(listener);
    },
  };
}

export function useStore(shared) {
  const [, redraw] = useReducer((count) => count + 1, 0);
  useEffect(() => shared.subscribe(redraw), [shared]);
  return shared.get();
}

const HIDDEN_MS = 60_000; // A hidden tab polls once a minute.
const SHARE = 20; // A slow request is in flight a twentieth of the time …
const SLOWEST_MS = 15_000; // … but is repeated at least this often.

const changes = new EventTarget();

/** Refetch everything that is shown, after a change. */
export function refresh() {
  changes.dispatchEvent(new Event("change"));
}

/** Wait until it is time to ask again. */
export function rest(periodMs, signal) {
  return new Promise((done) => {
    let timer = setTimeout(end, document.hidden ? HIDDEN_MS : periodMs);
    const seen = () => {
      clearTimeout(timer);
      if (!document.hidden) end();
      else timer = setTimeout(end, HIDDEN_MS);
    };
    function end() {
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", seen);
      changes.removeEventListener("change", end);
      signal?.removeEventListener("abort", end);
      done();
    }
    document.addEventListener("visibilitychange", seen);
    changes.addEventListener("change", end);
    signal?.addEventListener("abort", end);
  });
}

/**
 * Poll every `periodMs`; restart when one of `inputs` changes. Slow requests lengthen the pause up to `slowestMs`.
 *
 * Returns the latest result as `data`, and the last request's error as `problem`.
 */
export function usePolled(ask, periodMs, inputs, slowestMs = SLOWEST_MS) {
  const [state, setState] = useState({});
  useEffect(() => {
    const stop = new AbortController();
    setState({});
    (async () => {
      while (!stop.signal.aborted) {
        const began = performance.now();
        let next;
        try {
          next = { data: await ask(stop.signal) };
        } catch (problem) {
          next = { problem };
        }
        if (stop.signal.aborted) return;
        setState((old) => ({ data: old.data, ...next }));
        const pauseMs = Math.min(SHARE * (performance.now() - began), slowestMs);
        await rest(Math.max(periodMs, pauseMs), stop.signal);
      }
    })();
    return () => stop.abort();
  }, inputs);
  return state;
}
