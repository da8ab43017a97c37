// Settings of streams in words.

import { Problem } from "./api.js";
import { count, size, span } from "./format.js";

export const CHOICES = {
  "cleanup.policy": ["delete", "compact", "compact,delete"],
  "compression.type": ["none", "zstd", "lz4", "gzip", "snappy", "uncompressed"],
  "durability": ["quorum"],
  "immutable": ["false", "true"],
  "partitioner": ["unset", "murmur2", "crc32", "fnv1a", "none"],
};

/** Whether an immutable stream refuses to change this setting. */
export const isLocked = (name) => /^immutable$|idle|clean|retention|compaction/.test(name);

export const isCompacted = (config) => config["cleanup.policy"].includes("compact");

/** What a stream keeps: `everything`, `7 days`, `10 GiB and 7 days`. */
export function kept(config) {
  const limits = [
    config["retention.ms"] >= 0 && span(config["retention.ms"]),
    config["retention.bytes"] >= 0 && size(config["retention.bytes"]),
    config["retention.records"] >= 0 && `${count(config["retention.records"])} records`,
  ].filter(Boolean);
  const policy = config["cleanup.policy"];
  const newest = policy.startsWith("compact") ? "the newest record per key" : "";
  if (policy === "compact") return newest;
  return [newest, limits.join(", ")].filter(Boolean).join(", ") || "everything";
}

export function inWords(name, value) {
  if (value === -1 || value === "-1") return "no limit";
  if (typeof value !== "number") return String(value);
  if (name.endsWith(".ms")) return span(value);
  return name.endsWith(".bytes") ? size(value) : count(value);
}

/** Throw if a time or a size has no unit. A node would take `7` for 7 ms or 7 bytes, and delete records for it. */
export function requireUnit(setting, text, label = setting) {
  const examples = setting.endsWith(".ms") ? "7d, 12h or 500ms" : setting.endsWith(".bytes") ? "10GiB or 64MiB" : null;
  if (!examples || /^\s*(0|-1)\s*$|\p{L}\s*$/u.test(text)) return;
  const detail = `${label}: expected a value such as ${examples}, got ${text}`;
  throw new Problem({ status: 400, title: "A unit is missing", detail });
}

/** Format a stream's `count`, which includes the records that compaction has removed. */
export const recordCount = (stream) => (stream.count && isCompacted(stream.config) ? "at most " : "") + count(stream.count);
