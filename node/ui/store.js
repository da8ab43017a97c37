// Values that several parts of the page show, and questions that are asked again and again.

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

const HIDDEN_MS = 60_000; // A tab that nobody sees asks once a minute.
const SHARE = 20; // What takes long is asked for a twentieth of the time …
const SLOWEST_MS = 15_000; // … but as often as this.

const changes = new EventTarget();

/** Have everything that is shown asked for anew: something was changed. */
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
 * Ask, and ask again every `periodMs`; anew when one of `inputs` is another one.
 *
 * Returns the newest answer as `data`, and what went wrong with the last question as `problem`.
 */
export function usePolled(ask, periodMs, inputs) {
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
        const pauseMs = Math.min(SHARE * (performance.now() - began), SLOWEST_MS);
        await rest(Math.max(periodMs, pauseMs), stop.signal);
      }
    })();
    return () => stop.abort();
  }, inputs);
  return state;
}
