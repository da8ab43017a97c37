// The frame around all views, and which view is shown.

import { HOME, hasToken, isAway, isOfFence, locked, mayBeStale, session, useToken } from "./api.js";
import { NOT_LOADED, live, told, watch } from "./live.js";
import { Dot, Field, Guarded, Runbook, Said } from "./parts.js";
import { link, place } from "./router.js";
import { useStore } from "./store.js";
import { html, render, useEffect, useRef, useState } from "./vendor/preact.js";
import { verdict } from "./verdict.js";
import { Clients } from "./views/clients.js";
import { Events } from "./views/events.js";
import { Groups } from "./views/groups.js";
import { Indexes } from "./views/indexes.js";
import { Log } from "./views/log.js";
import { Overview } from "./views/overview.js";
import { Stream } from "./views/stream.js";
import { Streams } from "./views/streams.js";
import { Tokens } from "./views/tokens.js";

const VIEWS = {
  "": ["Cluster", Overview],
  streams: ["Streams", Streams],
  log: ["Log", Log],
  groups: ["Groups", Groups],
  indexes: ["Indexes", Indexes],
  events: ["Events", Events],
  clients: ["Clients", Clients],
  tokens: ["Tokens", Tokens],
};

const ZONE = Intl.DateTimeFormat().resolvedOptions().timeZone.replaceAll("_", " ");

function Page() {
  const { path, query } = useStore(place);
  const state = useStore(live);
  const isLocked = useStore(locked);
  const { number } = useStore(session); // A new token gets new components.
  const main = useRef();
  const [section = "", name] = path;
  const [title, View] = VIEWS[section] ?? ["Not found", Nowhere];
  const heading = name ?? title;
  useEffect(() => {
    document.title = `${heading} · Cute Logger`;
    scrollTo(0, 0);
  }, [heading]);
  const Shown = section === "streams" && name !== undefined ? Stream : View;
  return html`
    <a class="skip" href="#main" onClick=${(event) => skipTo(event, main)}>Skip to the content</a>
    <${Header} section=${section} state=${isLocked ? NOT_LOADED : state} />
    <${Away} state=${state} />
    <${Stale} />
    <${Renewed} state=${state} />
    <main id="main" ref=${main} tabindex="-1">
      ${isLocked
        ? html`<${SignIn} key=${number} state=${state} />`
        : html`<${Guarded}
            key=${[number, ...path].join("/")}
            draw=${() => html`<${Shown} path=${path.slice(1)} query=${query} />`}
          />`}
    </main>
    <footer class="zone">Times are in ${ZONE}.</footer>
    <${Said} />
  `;
}

function skipTo(event, main) {
  event.preventDefault();
  main.current.focus();
}

function Header({ section, state }) {
  const { level, title } = verdict(state, section ? undefined : told); // Only the overview keeps it fresh.
  return html`<header class="top">
    <a class="brand" href="#/" aria-label="Cute Logger">
      <img src="page/icon.svg" alt="" width="22" height="22" />
      <span>Cute Logger</span>
    </a>
    <nav aria-label="Views">
      ${Object.entries(VIEWS).map(
        ([key, [name]]) =>
          html`<a href=${link([key])} aria-current=${key === section ? "page" : undefined}>${name}</a>`,
      )}
    </nav>
    <a class="health" href="#/" title=${title}>
      <${Dot} level=${level} />
      <span>${{ good: "Healthy", warn: "Attention", bad: "Trouble", wait: "…" }[level]}</span>
    </a>
    ${hasToken() && html`<button class="quiet" onClick=${() => useToken(null)}>Sign out</button>`}
    <${Colours} />
  </header>`;
}

function Colours() {
  const root = document.documentElement;
  const [chosen, setChosen] = useState(root.dataset.colours);
  const choose = (event) => {
    root.dataset.colours = event.target.value;
    localStorage.setItem("cute-colours", event.target.value);
    setChosen(event.target.value);
    dispatchEvent(new Event("colours"));
  };
  return html`<select class="colours" aria-label="Colours" value=${chosen} onChange=${choose}>
    <option value="system">System</option>
    <option value="light">Light</option>
    <option value="dark">Dark</option>
  </select>`;
}

/** The node that served this page is gone, and another one responds instead. */
function Away({ state }) {
  if (!isAway() || state.problem || !state.cluster) return null;
  const helper = state.cluster.nodes.find((node) => node.id === state.cluster.node);
  return html`<div class="away" role="status">
    The node that served this page (${new URL(HOME).host}) does not respond. Now using${" "}
    <a href="${helper.http}/${location.hash}">${helper.id}</a>; open the page there before you reload.
  </div>`;
}

/** No leader has confirmed the latest read. */
function Stale() {
  if (!useStore(mayBeStale)) return null;
  return html`<div class="away" role="status">
    No leader confirms reads, so this page shows what one node has. It may be stale.
  </div>`;
}

/** The node that served this page now runs a different build, with a different UI. */
function Renewed({ state: { cluster } }) {
  const first = useRef();
  if (!cluster || isAway()) return null;
  const { version } = cluster.nodes.find((node) => node.id === cluster.node);
  first.current ??= version;
  if (version === first.current) return null;
  return html`<div class="away" role="status">
    ${cluster.node} now runs version ${version}; this page is from ${first.current}.${" "}
    <button type="button" onClick=${() => location.reload()}>Reload</button>
  </div>`;
}

function SignIn({ state: { cluster, problem } }) {
  const refusal = cluster // The token was accepted before.
    ? "Your token was revoked or has expired. "
    : "That token is unknown, was revoked, or has expired. ";
  const [token, setToken] = useState("");
  const submit = (event) => {
    event.preventDefault();
    useToken(token.trim());
  };
  return html`<form class="sign-in" onSubmit=${submit}>
    ${isOfFence(problem)
      ? html`<h1>This node is fenced</h1>
          <p>
            Another cluster has replaced this node's cluster, so it accepts only the root token.${" "}
            <${Runbook} name="two-clusters" />
          </p>`
      : html`<h1>This cluster requires a token</h1>
          <p>
            ${hasToken() && problem?.status === 401 ? refusal : ""}An administrator can
            create one with <code>cute token create NAME</code>. The token is kept only until you close
            this tab.
          </p>`}
    <${Field} label="Token">
      <input
        type="password"
        autocomplete="off"
        required
        value=${token}
        onInput=${(event) => setToken(event.target.value)}
      />
    <//>
    <button class="main">Sign in</button>
  </form>`;
}

const Nowhere = () => html`<h1>Page not found</h1>
  <p><a href="#/">Go to the cluster overview</a></p>`;

watch();
render(html`<${Page} />`, document.body);
