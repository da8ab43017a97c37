// Components shared by all views.

import { Unreachable, fileAt, session } from "./api.js";
import { ago, count, moment, rate, time } from "./format.js";
import { store, useStore } from "./store.js";
import { html, useEffect, useErrorBoundary, useReducer, useRef, useState } from "./vendor/preact.js";

export const Dot = ({ level }) => html`<span class="dot ${level}" aria-hidden="true"></span>`;

/** A relative time that keeps updating; the absolute time is its tooltip. */
export function Ago({ at }) {
  const [, redraw] = useReducer((value) => value + 1, 0);
  useEffect(() => {
    const timer = setInterval(redraw, 1_000);
    return () => clearInterval(timer);
  }, []);
  return html`<time title=${moment(at)}>${ago(at)}</time>`;
}

export const Time = ({ at, ms }) =>
  html`<time title=${moment(at)}>${time(at, ms)}</time>`;

/** What went wrong, and what to do about it. */
export function Failure({ problem }) {
  if (!problem) return null;
  const isAway = problem instanceof Unreachable;
  return html`<div class="failure" role="alert">
    <strong>${isAway ? "No node responds" : (problem.title ?? "Request failed")}</strong>
    <span>${isAway ? "Retrying automatically." : problem.detail}</span>
  </div>`;
}

/** A link to what to do, `name` being that of a page below docs/runbooks. */
export const Runbook = ({ name }) =>
  html`<a href=${fileAt(`docs/runbooks/${name}.md`)}>What to do</a>`;

export const Empty = ({ title, children }) =>
  html`<div class="empty">
    <strong>${title}</strong>
    <p>${children}</p>
  </div>`;

/** An error boundary: render `draw()`, or its error without breaking the rest of the page. */
export function Guarded({ draw }) {
  const [error] = useErrorBoundary((fault) => console.error(fault));
  if (!error) return html`<${Drawn} draw=${draw} />`;
  const detail = `This is a bug in the web UI (${error}). Reload the page; if it happens again, please report it.`;
  return html`<${Failure} problem=${{ title: "This cannot be shown", detail }} />`;
}

const Drawn = ({ draw }) => draw();

/** The result of `usePolled`, or why there is none yet. */
export function Loaded({ from, children }) {
  if (from.data !== undefined) {
    return html`<${Failure} problem=${from.problem} />
      <${Guarded} draw=${() => children(from.data)} />`;
  }
  return from.problem ? html`<${Failure} problem=${from.problem} />` : html`<div class="loading"></div>`;
}

export const Field = ({ label, hint, children }) =>
  html`<label class="field">
    <span class="label">${label}</span>
    ${children}
    ${hint && html`<span class="hint">${hint}</span>`}
  </label>`;

/**
 * A table whose first cells name their rows. `columns`: `[heading, class]`.
 * With `isStacked`, a narrow screen shows each row as a list of the cells that have a `data-label`.
 * With `isTight`, it fits more columns by wrapping them.
 */
export const Table = ({ label, columns, isStacked, isTight, children }) =>
  html`<div class="scroll ${isStacked ? "stacked" : ""} ${isTight ? "tight" : ""}">
    <table aria-label=${label}>
      <thead>
        <tr>
          ${columns.map(([heading, kind]) =>
            heading ? html`<th scope="col" class=${kind}>${heading}</th>` : html`<td class=${kind}></td>`,
          )}
        </tr>
      </thead>
      <tbody>
        ${children}
      </tbody>
    </table>
  </div>`;

export const SHOWN = 100; // Rows at first: each has twenty elements, and is redrawn every 2 s.
const FIND_CHARS_MAX = 1_000; // The longest `contains` of a listing.

export const Find = ({ wanted, onFind }) =>
  html`<input
    type="search"
    placeholder="Find by name"
    aria-label="Find by name"
    maxlength=${FIND_CHARS_MAX}
    value=${wanted}
    onInput=${(event) => onFind(event.target.value)}
  />`;

/** The first items of `all` whose `textOf` contains `wanted`, with a button to show more. */
export function Long({ all, wanted = "", textOf, total, onLimit, children }) {
  const [limit, setLimit] = useState(SHOWN);
  const text = wanted.trim().toLowerCase();
  const found = text ? all.filter((each) => textOf(each).toLowerCase().includes(text)) : all;
  if (text && !found.length) return html`<p class="hint">No name matches.</p>`;
  const matching = total ?? found.length; // With `total`, `all` has only the rows up to the limit.
  const more = Math.min(matching - limit, 4 * limit);
  const showMore = () => {
    setLimit(limit + more);
    onLimit?.(limit + more);
  };
  return html`${children(found.slice(0, limit))}
    ${more > 0 &&
    html`<p class="rest">
      Showing ${count(limit)} of ${count(matching)}.
      <button type="button" onClick=${showMore}>Show ${count(more)} more</button>
    </p>`}`;
}

/** The mark of an immutable stream. */
export const Immutable = ({ stream }) =>
  stream.config.immutable === true &&
  html` <span class="tag" title="Its records can never be trimmed or deleted">immutable</span>`;

/** How fast a stream grows. */
export function Growth({ perSecond }) {
  if (perSecond === null) return "…";
  return perSecond ? rate(perSecond) : html`<i>idle</i>`;
}

// ---- dialogs

/**
 * A confirmation dialog. `act` performs the action and returns a notification text; without one,
 * the dialog stays open. `children` describe the consequences in this particular case. Their fields are
 * disabled during the action, and with `isLocked`.
 */
export function Dialog({ title, verb, act, isDanger, isReady = true, isLocked, onClose, children }) {
  const element = useRef();
  const isSubmitted = useRef(false); // A second click can arrive before the state has changed.
  const [state, setState] = useState({});
  useEffect(() => element.current.showModal(), []);
  const submit = async (event) => {
    event.preventDefault();
    if (!isReady || isSubmitted.current) return;
    isSubmitted.current = true;
    setState({ isBusy: true });
    const { signal } = session.get();
    try {
      const done = await act();
      if (!done || signal.aborted) return;
      say(done);
      onClose();
    } catch (problem) {
      isSubmitted.current = false;
      setState({ problem });
    }
  };
  return html`<dialog ref=${element} aria-label=${title} onClose=${onClose}>
    <form onSubmit=${submit}>
      <h2>${title}</h2>
      <fieldset class="content" disabled=${isLocked || state.isBusy}>${children}</fieldset>
      <${Failure} problem=${state.problem} />
      <footer>
        <button type="button" onClick=${onClose}>${act ? "Cancel" : "Close"}</button>
        ${act &&
        html`<button class=${isDanger ? "danger" : "main"} disabled=${!isReady || state.isBusy}>
          ${state.isBusy ? "Working …" : verb}
        </button>`}
      </footer>
    </form>
  </dialog>`;
}

// ---- notifications

const said = store(null);
session.subscribe(() => said.set(null));

export const say = (text) => said.set({ text });

export function Said() {
  const message = useStore(said);
  useEffect(() => {
    if (!message) return undefined;
    const timer = setTimeout(() => said.set(null), 6_000);
    return () => clearTimeout(timer);
  }, [message]);
  return html`<div class="said" role="status">${message && html`<p>${message.text}</p>`}</div>`;
}

/** Browsers allow clipboard access only over https or from localhost. */
export function Copy({ text, label }) {
  const [isDone, setIsDone] = useState(false);
  if (!navigator.clipboard) return null;
  const copy = async () => {
    await navigator.clipboard.writeText(text);
    setIsDone(true);
    setTimeout(() => setIsDone(false), 1_500);
  };
  return html`<button type="button" class="quiet" onClick=${copy}>
    ${isDone ? "Copied" : label}
  </button>`;
}
