// The interactive HTTP API reference, rendered from /v1/openapi.json.

import { authorization } from "./api.js";
import { Copy, Field } from "./parts.js";
import { html, render, useState } from "./vendor/preact.js";

const api = await (await fetch("v1/openapi.json")).json();

const schemaAt = (schema) =>
  schema?.$ref ? api.components.schemas[schema.$ref.split("/").pop()] : schema;

/** A text with `code` in it. */
const Line = ({ of }) =>
  of.split("`").map((piece, at) => (at % 2 ? html`<code>${piece}</code>` : piece));

const Text = ({ of }) => (of ?? "").split("\n\n").map((part) => html`<p><${Line} of=${part} /></p>`);

function kindOf(schema) {
  if (schema.$ref) return schema.$ref.split("/").pop();
  if (schema.anyOf) return schema.anyOf.map(kindOf).join(" or ");
  if (schema.enum) return schema.enum.join(" or ");
  if (schema.type === "array") return `list of ${kindOf(schema.items)}`;
  return [schema.type ?? "any"].flat().join(" or ");
}

/** The smallest body that has everything it needs. */
function sample(schema) {
  const { type, properties = {}, required = [], items, anyOf, enum: values, minimum } = schemaAt(schema);
  if (anyOf) return sample(anyOf[0]);
  if (values) return values[0];
  if (type === "array") return [sample(items)];
  if (type === "integer") return Math.max(minimum ?? 0, 0);
  if (type !== "object") return "text";
  const names = "value" in properties ? ["key", "value"] : required;
  return Object.fromEntries(names.map((name) => [name, sample(properties[name])]));
}

/** The fields of a type, and of those in it when they are opened. */
function Fields({ schema }) {
  const { properties, required = [], items, anyOf } = schemaAt(schema);
  const inner = items ?? anyOf?.find((each) => each.$ref);
  if (!properties) return inner ? html`<${Fields} schema=${inner} />` : null;
  return html`<dl class="fields">
    ${Object.entries(properties).map(
      ([name, field]) => html`<div>
        <dt><code>${name}</code> <i>${kindOf(field)}${required.includes(name) ? "" : ", optional"}</i></dt>
        <dd><${Text} of=${field.description} /><${Inner} schema=${field} /></dd>
      </div>`,
    )}
  </dl>`;
}

function Inner({ schema }) {
  const [isOpen, setIsOpen] = useState(false);
  const kind = [schema, schema.items, ...(schema.anyOf ?? [])].find((each) => each?.$ref);
  if (!kind) return null;
  return html`<details onToggle=${(event) => setIsOpen(event.target.open)}>
    <summary>${kindOf(kind)}</summary>
    ${isOpen && html`<${Fields} schema=${kind} />`}
  </details>`;
}

function Operation({ path, method, operation }) {
  const [isOpen, setIsOpen] = useState(location.hash === `#${operation.operationId}`);
  return html`<details
    class="operation"
    id=${operation.operationId}
    open=${isOpen}
    onToggle=${(event) => event.target.id === operation.operationId && setIsOpen(event.target.open)}
  >
    <summary>
      <b class=${method}>${method.toUpperCase()}</b> <code>${path}</code> <span><${Line} of=${operation.summary} /></span>
    </summary>
    ${isOpen && html`<${Details} ...${{ path, method, operation }} />`}
  </details>`;
}

function Details({ path, method, operation }) {
  const body = operation.requestBody?.content["application/json"].schema;
  const answers = Object.entries(operation.responses);
  const success = answers[0][1].content?.["application/json"]?.schema;
  return html`<div class="details">
    <${Text} of=${operation.description} />
    <${Trial} ...${{ path, method, body }} parameters=${operation.parameters ?? []} />
    ${body && html`<h3>Body</h3><${Fields} schema=${body} />`}
    ${success && html`<h3>Response</h3><${Fields} schema=${success} />`}
    <h3>Statuses</h3>
    <dl class="fields">
      ${answers.map(([status, { description }]) => html`<div><dt>${status}</dt><dd><${Text} of=${description} /></dd></div>`)}
    </dl>
  </div>`;
}

/** A form for the parameters, and the node's response. */
function Trial({ path, method, parameters, body }) {
  const [values, setValues] = useState({});
  const [text, setText] = useState(body ? JSON.stringify(sample(body), null, 2) : "");
  const [answer, setAnswer] = useState("");
  const given = (place) => parameters.filter((each) => each.in === place && values[each.name]);
  const query = new URLSearchParams(given("query").map(({ name }) => [name, values[name]]));
  const filled = path.replace(/{(\w+)}/g, (_, name) => encodeURIComponent(values[name] ?? name));
  const url = new URL(`.${filled}${query.size ? `?${query}` : ""}`, document.baseURI).href;
  const headers = Object.fromEntries(given("header").map(({ name }) => [name, values[name]]));
  if (body) headers["Content-Type"] = "application/json";
  const quoted = (value) => `'${value.replaceAll("'", "'\\''")}'`;
  const command = [
    `curl -X ${method.toUpperCase()} ${quoted(url)}`,
    ...Object.entries(headers).map(([name, value]) => `-H ${quoted(`${name}: ${value}`)}`),
    ...(body ? [`-d ${quoted(text)}`] : []),
  ].join(" ");
  const send = async (event) => {
    event.preventDefault();
    setAnswer("…");
    try {
      const options = { method: method.toUpperCase(), headers: { ...headers, ...authorization() } };
      const response = await fetch(url, body ? { ...options, body: text } : options);
      const content = await response.text();
      const isJson = response.headers.get("Content-Type")?.includes("json");
      const shown = isJson ? JSON.stringify(JSON.parse(content), null, 2) : content;
      setAnswer(`${response.status} ${response.statusText}\n\n${shown.slice(0, 100_000)}`);
    } catch (error) {
      setAnswer(`No response: ${error.message}`);
    }
  };
  const change = (name) => (event) => setValues({ ...values, [name]: event.target.value });
  return html`<form onSubmit=${send}>
    <div class="parameters">
      ${parameters.map(
        ({ name, description, required, schema }) =>
          html`<${Field} label="${name}${required ? "" : " (optional)"}" hint=${html`<${Text} of=${description} />`}>
            <input
              required=${required}
              value=${values[name] ?? ""}
              placeholder=${schema.default ?? kindOf(schema)}
              onInput=${change(name)}
            />
          <//>`,
      )}
    </div>
    ${body &&
    html`<${Field} label="Body">
      <textarea rows="8" spellcheck="false" value=${text} onInput=${(event) => setText(event.target.value)} />
    <//>`}
    <footer><button class="main">Send</button><${Copy} text=${command} label="Copy as curl" /></footer>
    <pre class="code" role="status" hidden=${!answer}>${answer}</pre>
  </form>`;
}

function Page() {
  const [sought, setSought] = useState("");
  const all = Object.entries(api.paths).flatMap(([path, methods]) =>
    Object.entries(methods).map(([method, operation]) => ({ path, method, operation })),
  );
  const fits = ({ path, method, operation }) =>
    `${method} ${path} ${operation.summary} ${operation.operationId}`.toLowerCase().includes(sought.toLowerCase());
  return html`<header class="top">
      <a class="brand" href="./">Cute Logger</a>
      <nav aria-label="Reference"><a href="docs" aria-current="page">HTTP API</a><a href="v1/openapi.json">OpenAPI</a></nav>
    </header>
    <main class="reference">
      <h1>HTTP API</h1>
      <${Text} of=${api.info.description} />
      <input
        type="search"
        aria-label="Find a request"
        placeholder="Find a request"
        value=${sought}
        onInput=${(event) => setSought(event.target.value)}
      />
      ${api.tags.map(({ name, description }) => {
        const found = all.filter((each) => each.operation.tags[0] === name && fits(each));
        if (!found.length) return null;
        return html`<section key=${name} aria-label=${name}>
          <h2>${description}</h2>
          ${found.map((each) => html`<${Operation} key=${each.operation.operationId} ...${each} />`)}
        </section>`;
      })}
    </main>`;
}

render(html`<${Page} />`, document.body);
if (location.hash) document.getElementById(location.hash.slice(1))?.scrollIntoView();
