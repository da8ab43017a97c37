// The jobs of docs/http.md, with openapi-typescript and openapi-fetch.
import assert from "node:assert/strict";
import createClient from "openapi-fetch";
import type { paths } from "./typescript/api.js";

const headers = { Authorization: `Bearer ${process.env.CUTE_TOKEN}` };
const api = createClient<paths>({ baseUrl: process.env.CUTE_SERVER, headers });

async function ok<T>(call: Promise<{ data?: T; error?: unknown }>): Promise<T> {
  const { data, error } = await call;
  assert.equal(error, undefined);
  return data!;
}

const STREAM = "/v1/streams/{stream}";
const RECORDS = `${STREAM}/records`;
const POSITION = "/v1/groups/{group}/streams/{stream}";
const path = { stream: "orders" };
const inGroup = (group: string) => ({ path: { group, ...path } });

for (const stream of ["orders", "invoices"]) await ok(api.PUT(STREAM, { params: { path: { stream } }, body: {} }));
await ok(api.PATCH(STREAM, { params: { path: { stream: "prices" } }, body: { config: { "retention.bytes": 2 ** 33 } } }));

const records = [{ key: "c7", value: "pêche", headers: { a: "b" } }, { value_b64: "/w==" }];
const append = { params: { path, header: { "Idempotency-Key": "order-17" } }, body: { records, if: { offset: 0 } } };
const receipt = await ok(api.POST(RECORDS, append));
assert((await ok(api.POST(RECORDS, append))).duplicate);
const tombstone = { records: [{ key: "c7", value: null }], if: { unchanged: [{ key: "c7", since: 0 }] } };
await ok(api.POST(RECORDS, { params: { path }, body: tombstone }));
assert.equal((await api.POST(RECORDS, { params: { path }, body: tombstone })).error?.code, "condition_failed");

const page = await ok(api.GET(RECORDS, { params: { path, query: { after: receipt.index, wait_ms: 5000 } } }));
assert.deepEqual(page.records.map((record) => record.value_b64 ?? record.value), ["pêche", "/w==", null]);

const { lease } = await ok(api.POST(`${POSITION}/lease`, { params: inGroup("billing"), body: { member: "a" } }));
await ok(api.PUT(`${POSITION}/offset`, { params: inGroup("billing"), body: { offset: 1, lease } }));
const appends = [{ stream: "invoices", records: [{ value: "invoice" }] }];
const commits = [{ group: "billing", stream: "orders", offset: page.next_offset, lease }];
await ok(api.POST("/v1/tx", { params: { header: { "Idempotency-Key": `lease-${lease}-1` } }, body: { appends, commits } }));
await ok(api.PUT(`${POSITION}/offset`, { params: inGroup("audit"), body: { offset: 1 } }));

const taken = await ok(api.POST(`${POSITION}/jobs`, { params: inGroup("packers"), body: { take: 1 } }));
const done = [{ lease: taken.lease!, offsets: [taken.jobs[0].record.offset] }];
await ok(api.POST(`${POSITION}/jobs`, { params: inGroup("packers"), body: { done } }));
await ok(api.POST("/v1/tokens", { body: { name: "shop", role: "read", streams: ["orders"], groups: ["shop"] } }));
assert.equal((await ok(api.GET("/v1/cluster"))).leader, "n1");
