// A Cute Logger client to copy, for Node.js 26 or later. docs/http.md explains it.
//
// CUTE_SERVER lists the nodes' URLs, separated by commas. CUTE_TOKEN is a token, and CUTE_CA the
// file with the certificate of the cluster's CA.
//
// tail and consume read one partition, such as orders@0. Nodes refuse a topic's name there.

import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { json } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

const USAGE = `usage: node client.mjs append STREAM IDEMPOTENCY_KEY VALUE
       node client.mjs tail STREAM [OFFSET]
       node client.mjs consume GROUP SOURCE TARGET`;

const POLL_MS = 2_000; // how long a read waits for new records
const ATTEMPT_MS = 5_000; // after this time, a node counts as frozen
const RETRY_MS = 120_000; // after this time, a call gives up
const LEASE_MS = 10_000; // after this time, another copy takes over; a page must take less

const { CUTE_SERVER, CUTE_TOKEN, CUTE_CA } = process.env;
const servers = CUTE_SERVER || "http://127.0.0.1:8101,http://127.0.0.1:8102,http://127.0.0.1:8103";
const nodes = servers.split(",");
const ca = CUTE_CA ? readFileSync(CUTE_CA) : undefined;
let lastNode = 0; // the node that responded last

/** Send one request to one node. An error response is thrown, with its body as `problem`. */
async function send(node, method, path, body, key) {
  const url = new URL(path, nodes[node]);
  const headers = { "Content-Type": "application/json" };
  if (CUTE_TOKEN) headers.Authorization = `Bearer ${CUTE_TOKEN}`;
  if (key) headers["Idempotency-Key"] = key;
  const options = { method, headers, ca, signal: AbortSignal.timeout(ATTEMPT_MS) };
  const response = await new Promise((resolve, reject) => {
    const { request } = url.protocol === "https:" ? https : http;
    request(url, options, resolve).on("error", reject).end(JSON.stringify(body));
  });
  const result = await json(response);
  if (response.statusCode < 300) return { result, headers: response.headers };
  const error = new Error(`${response.statusCode} ${result.code}: ${result.detail}`);
  throw Object.assign(error, { problem: result });
}

/** Send a request to one node after another, until it succeeds or is refused for good. */
async function call(method, path, { body, key, node = lastNode } = {}) {
  const deadline = performance.now() + RETRY_MS;
  for (let pause = 50; ; pause = Math.min(2 * pause, 1000)) {
    try {
      const { result } = await send(node, method, path, body, key);
      lastNode = node;
      return result;
    } catch (error) {
      if (error.problem?.retryable === false && error.problem.side_effect === "none") {
        lastNode = node;
        throw error;
      }
      if (performance.now() > deadline) {
        throw new Error(`${method} ${path}: the outcome is unknown`, { cause: error });
      }
      console.error(`${nodes[node]}: ${error.message}; retrying`);
    }
    node = (node + 1) % nodes.length;
    await sleep(pause);
  }
}

/** Append records once, however often the call is repeated with the same key. */
function append(stream, key, records) {
  if (!key) throw new Error("an append needs an idempotency key");
  return call("POST", `/v1/streams/${stream}/records`, { body: { records }, key });
}

function read(stream, query, node) {
  const given = Object.entries(query).filter(([, value]) => value != null);
  return call("GET", `/v1/streams/${stream}/records?${new URLSearchParams(given)}`, { node });
}

/** Return a node that follows a leader; if there is none, any node. */
async function findFollower() {
  for (const node of nodes.keys()) {
    const ready = await send(node, "GET", "/readyz").catch(() => null);
    if (ready && ready.headers["cute-node"] !== ready.headers["cute-leader"]) return node;
  }
  return lastNode;
}

/** Read the records of a receipt at a follower. With `after`, it waits until it has them. */
async function readOwnWrite(receipt) {
  const query = { offset: receipt.first_offset, until: receipt.last_offset + 1, after: receipt.index };
  const page = await read(receipt.stream, query, await findFollower());
  return page.records;
}

/**
 * Wait for the page at `offset`, or else at the oldest record. This throws if those records were
 * removed, or if the stream no longer has this id. A node that is cut off from the others refuses
 * a linearizable read, so the call moves on instead of waiting there forever.
 */
function poll(stream, id, offset) {
  return read(stream, { offset, stream_id: id, limit: 100, wait_ms: POLL_MS, consistency: "linearizable" });
}

async function* tail(stream, offset) {
  let page = await poll(stream, null, offset);
  for (;;) {
    yield* page.records;
    page = await poll(stream, page.id, page.next_offset);
  }
}

/** Append the outputs of each record of `source` to `target`, exactly once. Copies may overlap. */
async function consume(group, source, target, transform) {
  const member = randomUUID(); // processes with the same name would share the lease
  const leasePath = `/v1/groups/${group}/streams/${source}/lease`;
  for (;;) {
    try {
      const { lease, id, offset } = await call("POST", leasePath, { body: { member, ttl_ms: LEASE_MS } });
      const page = await poll(source, id, offset);
      if (page.next_offset === (offset ?? 0)) continue;
      const records = page.records.flatMap(transform);
      const appends = records.length ? [{ stream: target, records }] : [];
      const commits = [{ group, stream: source, stream_id: id, offset: page.next_offset, lease }];
      await call("POST", "/v1/tx", { body: { appends, commits }, key: `lease-${lease}-${offset ?? 0}` });
    } catch (error) {
      if (!["lease_lost", "transaction_undone"].includes(error.problem?.code)) throw error;
      await sleep(1000); // another copy is at work, or the group was rewound
    }
  }
}

/** Return a record's outputs: put your logic here. It can run twice, so avoid side effects. */
function toInvoices(order) {
  if (order.value === null) return []; // a tombstone
  return [{ value: `invoice for ${order.value ?? order.value_b64}` }];
}

function print(record) {
  console.log(`${record.offset} ${record.value ?? record.value_b64 ?? ""}`);
}

const [command, ...args] = process.argv.slice(2);
if (command === "append" && args.length === 3) {
  const [stream, key, value] = args;
  const receipt = await append(stream, key, [{ value }]);
  for (const record of await readOwnWrite(receipt)) print(record);
} else if (command === "tail" && [1, 2].includes(args.length)) {
  for await (const record of tail(...args)) print(record);
} else if (command === "consume" && args.length === 3) {
  await consume(...args, toInvoices);
} else {
  console.error(USAGE);
  process.exitCode = 2;
}
