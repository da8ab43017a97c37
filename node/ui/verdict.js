// How the cluster is, in words: one verdict, and what is wrong, the worst first.

import { about, capital, count, list, plural, size, word } from "./format.js";

const CLOCK_MS = 1_000;
const DISK_SOON_MS = 72 * 3_600_000;

/** Its disk is as good as full, or will be soon if it goes on filling as it does. */
export const isShort = (node) =>
  node.disk_is_short || (node.disk_full_in_ms ?? Infinity) < DISK_SOON_MS;

export const isClockWrong = (node) => Math.abs(node.clock_offset_ms ?? 0) > CLOCK_MS;

export const isHeard = (node, cluster) => node.id === cluster.node || node.connected;

/** How many voters may still fail, as seen by the node that answered. */
function spare(nodes, cluster) {
  const voters = nodes.filter((node) => node.role === "voter");
  const heard = voters.filter((node) => isHeard(node, cluster)).length;
  return heard - (Math.floor(voters.length / 2) + 1);
}

/**
 * Return `{level, title, detail, runbook, troubles}`; a level is `good`, `warn` or `bad`. A runbook,
 * also that of a trouble, is the name of a page below docs/runbooks.
 */
export function verdict({ cluster, problem }) {
  if (problem && !cluster) return silence(problem);
  if (!cluster) return { level: "wait", title: "Looking at the cluster …", troubles: [] };
  if (problem) return silence(problem);
  if (cluster.fenced_by) return fenced(cluster);
  const troubles = troublesOf(cluster);
  if (!cluster.leader) return noLeader(cluster, troubles);
  if (refusesAppends(cluster)) {
    return { level: "bad", title: "Appends are refused for want of room; reads go on.", troubles };
  }
  const left = spare(cluster.nodes, cluster);
  const mayFail = left > 0 ? `${word(left)} may fail` : "none of them may fail";
  const silent = troubles.filter((each) => each.isSilent).map((each) => each.node);
  if (silent.length) {
    const down = `${list(silent)} ${silent.length > 1 ? "are" : "is"} down`;
    const more = left > 0 ? `${word(left)} more may fail` : "no other node may fail";
    return { level: "bad", title: `${down}; the cluster works, ${more}.`, troubles };
  }
  if (troubles.length) {
    return { level: "warn", title: "The cluster works, and wants attention.", troubles };
  }
  return { level: "good", title: healthy(cluster.nodes.length, mayFail), troubles };
}

/** So it is while the leader, or a majority, has no room. */
function refusesAppends({ nodes, leader }) {
  const voters = nodes.filter((node) => node.role === "voter");
  const short = voters.filter((node) => node.disk_is_short);
  return short.length > voters.length / 2 || short.some((node) => node.id === leader);
}

function healthy(total, mayFail) {
  if (total === 1) return "The only node is healthy; if it fails, the log stands still.";
  return `${total === 2 ? "Both" : `All ${word(total)}`} nodes are healthy; ${mayFail}.`;
}

function silence(problem) {
  if (problem.code === "not_ready") {
    return { level: "warn", title: `Not ready yet: ${problem.detail}.`, troubles: [] };
  }
  return {
    level: "bad",
    title: problem.code ? capital(`${problem.detail}.`) : "No node answers.",
    detail: problem.code
      ? undefined
      : "What is shown is old. Either all nodes are down, or this browser cannot reach them.",
    troubles: [],
  };
}

function fenced({ node, cluster_id, fenced_by }) {
  return {
    level: "bad",
    title: `${node} is fenced: another cluster has replaced this one.`,
    detail: `It belongs to ${cluster_id}, and serves nothing. Clients belong to ${fenced_by} now.`,
    runbook: "two-clusters",
    troubles: [],
  };
}

function noLeader(cluster, troubles) {
  const waits = Object.entries(cluster.waits_for ?? {});
  const reasons = waits.map(([node, reason]) => `${node} ${reason}`);
  const heard = cluster.nodes.filter((node) => isHeard(node, cluster));
  if (heard.length && !heard.some((node) => node.role === "voter")) {
    const advice = "If all are lost, a learner can take over.";
    troubles = [{ title: "No voter is heard.", advice, runbook: "site-lost" }, ...troubles];
  }
  return {
    level: "bad",
    title: "Nobody leads: appends wait, reads go on.",
    detail: reasons.length
      ? `Needed and missing: ${list(reasons)}. Start ${waits.length > 1 ? "them" : "it"} again.`
      : "The nodes are electing a leader; that takes about a second.",
    runbook: reasons.length ? (cluster.cluster_id === null ? "first-start" : "no-leader") : undefined,
    troubles,
  };
}

function troublesOf(cluster) {
  const versions = new Set(cluster.nodes.map((node) => node.version).filter(Boolean));
  const found = Object.entries(cluster.other_clusters ?? {}).map(([node, id]) => ({
    title: `${node} runs as a node of another cluster.`,
    advice: `That cluster's id is ${id}. Stop the node, or let it join this one.`,
    runbook: "two-clusters",
  }));
  for (const node of cluster.nodes) {
    const say = (title, advice, facts) => found.push({ node: node.id, title, advice, ...facts });
    if (!isHeard(node, cluster)) {
      const since = node.last_seen_ms == null ? "" : ` for ${about(node.last_seen_ms)}`;
      const advice = `Look at its machine (${node.raft}) and its log; start it again.`;
      const facts = { isSilent: node.role === "voter", runbook: "peer-down" };
      say(`${node.id} has not been heard${since}.`, advice, facts);
      continue;
    }
    if (isShort(node)) {
      const soon = node.disk_is_short ? "" : `, and is full in ${about(node.disk_full_in_ms)}`;
      const rests = node.disk_is_short ? "" : "It has filled steadily for hours. ";
      const advice = `${rests}Trim streams, or give it room.`;
      const title = `The disk of ${node.id} has ${size(node.disk_free_bytes)} left${soon}.`;
      say(title, advice, { runbook: "disk-short" });
    }
    if (isClockWrong(node)) {
      const offset = node.clock_offset_ms;
      const way = offset > 0 ? "ahead" : "behind";
      const advice = "Times of records depend on it: look at its NTP service.";
      const title = `The clock of ${node.id} is ${about(Math.abs(offset))} ${way}.`;
      say(title, advice, { runbook: "clock-off" });
    }
  }
  for (const limit of cluster.limits ?? []) {
    const [title, ...remedy] = limit.detail.split(": ");
    const advice = capital(`${remedy.join(": ")}.`);
    found.push({ title: `${title}.`, advice, runbook: "limits" });
  }
  if (versions.size > 1) {
    const title = `Versions differ: ${list([...versions].sort())}.`;
    const advice = "Finish the upgrade: new features wait for it.";
    found.push({ title, advice, runbook: "upgrade" });
  }
  return found;
}

/** What becomes of the cluster without `id`, in words. */
export function without(id, cluster, { isRemoved }) {
  const others = cluster.nodes.filter((node) => node.id !== id);
  const voters = others.filter((node) => node.role === "voter");
  const heard = voters.filter((node) => isHeard(node, cluster)).length;
  const total = isRemoved ? voters.length : cluster.nodes.filter((n) => n.role === "voter").length;
  const left = heard - (Math.floor(total / 2) + 1);
  if (left < 0) return "Then nobody can lead, and appends are refused.";
  return left === 0
    ? `Then ${plural(heard, "node")} ${heard === 1 ? "votes" : "vote"}, and none of them may fail.`
    : `Then ${count(heard)} nodes vote, and ${word(left)} may fail.`;
}
