// The cluster's health as text: one verdict, and the problems, worst first.

import { about, capital, count, list, plural, size, word } from "./format.js";

const CLOCK_MS = 1_000;
const DISK_SOON_MS = 72 * 3_600_000;

/** Whether the node's disk is nearly full, or will be soon at the current rate. */
export const isShort = (node) =>
  node.disk_is_short || (node.disk_full_in_ms ?? Infinity) < DISK_SOON_MS;

const isLowOnInodes = (node) => node.disk_free_inodes < 2 * node.disk_reserve_inodes;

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
  if (!cluster) return { level: "wait", title: "Checking the cluster …", troubles: [] };
  if (problem) return silence(problem);
  if (cluster.fenced_by) return fenced(cluster);
  const troubles = troublesOf(cluster);
  if (!cluster.leader) return noLeader(cluster, troubles);
  if (refusesAppends(cluster)) {
    return { level: "bad", title: "Low disk space: appends are refused; reads still work.", troubles };
  }
  const left = spare(cluster.nodes, cluster);
  const mayFail = left > 0 ? `${word(left)} can fail without an outage` : "any failure causes an outage";
  const silent = troubles.filter((each) => each.isSilent).map((each) => each.node);
  if (silent.length) {
    const down = `${list(silent)} ${silent.length > 1 ? "are" : "is"} down`;
    const more = left > 0 ? `can tolerate ${word(left)} more` : "cannot tolerate another";
    return { level: "bad", title: `${down}; the cluster works, and ${more} ${left > 1 ? "failures" : "failure"}.`, troubles };
  }
  if (troubles.length) {
    return { level: "warn", title: "The cluster works, but needs attention.", troubles };
  }
  return { level: "good", title: healthy(cluster.nodes.length, mayFail), troubles };
}

/** True while the leader, or a majority, is low on disk space. */
function refusesAppends({ nodes, leader }) {
  const voters = nodes.filter((node) => node.role === "voter");
  const short = voters.filter((node) => node.disk_is_short);
  return short.length > voters.length / 2 || short.some((node) => node.id === leader);
}

function healthy(total, mayFail) {
  if (total === 1) return "The only node is healthy; if it fails, the log is unavailable.";
  return `${total === 2 ? "Both" : `All ${word(total)}`} nodes are healthy; ${mayFail}.`;
}

function silence(problem) {
  if (problem.code === "not_ready") {
    return { level: "warn", title: `Not ready yet: ${problem.detail}.`, troubles: [] };
  }
  return {
    level: "bad",
    title: problem.code ? capital(`${problem.detail}.`) : "No node responds.",
    detail: problem.code
      ? undefined
      : "The data shown is stale. Either all nodes are down, or this browser cannot reach them.",
    troubles: [],
  };
}

function fenced({ node, cluster_id, fenced_by }) {
  return {
    level: "bad",
    title: `${node} is fenced: another cluster has replaced this one.`,
    detail: `It belongs to ${cluster_id}, and serves no requests. Clients should use ${fenced_by}.`,
    runbook: "two-clusters",
    troubles: [],
  };
}

function noLeader(cluster, troubles) {
  const waits = Object.entries(cluster.waits_for ?? {});
  const reasons = waits.map(([node, reason]) => `${node} ${reason}`);
  const heard = cluster.nodes.filter((node) => isHeard(node, cluster));
  if (heard.length && !heard.some((node) => node.role === "voter")) {
    const advice = "If all voters are lost, you can fail over to a learner.";
    troubles = [{ title: "No voter is reachable.", advice, runbook: "site-lost" }, ...troubles];
  }
  return {
    level: "bad",
    title: "No leader: appends wait; reads still work.",
    detail: reasons.length
      ? `Required nodes are missing: ${list(reasons)}. Start ${waits.length > 1 ? "them" : "it"} again.`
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
      const advice = `Check its host (${node.raft}) and its log, then restart it.`;
      const facts = { isSilent: node.role === "voter", runbook: "peer-down" };
      say(`No contact with ${node.id}${since}.`, advice, facts);
      continue;
    }
    if (node.becomes_voter && spare(cluster.nodes, cluster) <= 0) {
      const advice = "It gets a vote once it has caught up; until then any failure causes an outage.";
      say(`${node.id} has no vote yet.`, advice, { runbook: "peer-down" });
    }
    if (isLowOnInodes(node)) {
      const title = `The disk of ${node.id} has ${plural(node.disk_free_inodes, "inode")} left.`;
      say(title, "Delete unused streams, or other files on that disk.", { runbook: "disk-short" });
    }
    if (isShort(node) && !(node.disk_free_inodes < node.disk_reserve_inodes)) {
      const soon = node.disk_is_short ? "" : `, and will be full in ${about(node.disk_full_in_ms)}`;
      const rests = node.disk_is_short ? "" : "It has filled steadily for hours. ";
      const advice = `${rests}Trim streams, or add disk space.`;
      const title = `The disk of ${node.id} has ${size(node.disk_free_bytes)} left${soon}.`;
      say(title, advice, { runbook: "disk-short" });
    }
    if (isClockWrong(node)) {
      const offset = node.clock_offset_ms;
      const way = offset > 0 ? "ahead" : "behind";
      const advice = "Record timestamps depend on it: check its NTP service.";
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
    const advice = "Finish the upgrade: new features are disabled until then.";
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
  if (left < 0) return "Then no leader can be elected, and appends are refused.";
  return left === 0
    ? `Then ${plural(heard, "node")} ${heard === 1 ? "votes" : "vote"}, and any failure causes an outage.`
    : `Then ${count(heard)} nodes vote, and ${word(left)} can fail without an outage.`;
}
