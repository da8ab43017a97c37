// Topics and their partitions. The API calls the first partition `orders`; addresses and patterns call it `orders@0`.

export const topicOf = (name) => name.split("@")[0];

/** Return a partition's name in the form that cannot mean its whole topic. */
export const numbered = (name) => (name.includes("@") ? name : `${name}@0`);

/** Whether a group's position is on a pattern, such as `@orders-*`. */
export const isOnPattern = (position) => position.stream.startsWith("@");

export const sum = (items, valueOf) => items.reduce((total, each) => total + valueOf(each), 0);

/** Return the partitions of a topic among `streams`, in their order. */
export function partitionsOf(topic, streams) {
  const byName = new Map(streams.map((each) => [each.name, each]));
  const names = byName.get(topic)?.partitions ?? [topic];
  return names.map((name) => byName.get(name)).filter(Boolean);
}

/** Return the figures of all these partitions together. */
export function totalsOf(partitions) {
  const times = partitions.flatMap((each) => each.last_timestamp ?? []);
  return {
    count: sum(partitions, (each) => each.count),
    bytes: sum(partitions, (each) => each.bytes),
    perSecond: partitions[0].perSecond === null ? null : sum(partitions, (each) => each.perSecond ?? 0),
    last_timestamp: times.length ? Math.max(...times) : null,
  };
}

/** Whether a position on a pattern covers one of these partitions, by the rules of common/patterns.py. */
export function coversAny(position, names) {
  const patterns = position.stream.slice(1).split(",");
  return patterns.some((pattern) => names.some((name) => selects(pattern, name)));
}

function selects(pattern, name) {
  if (name.startsWith("_") && !pattern.startsWith("_")) return false;
  return matchesGlob(pattern, pattern.includes("@") ? numbered(name) : topicOf(name));
}

/** A regular expression would take exponential time for a pattern with many `*`. */
function matchesGlob(pattern, text) {
  const [head, ...middle] = pattern.split("*");
  if (!middle.length) return text === head;
  const tail = middle.pop();
  let end = head.length;
  for (const piece of middle) {
    const start = text.indexOf(piece, end);
    if (start < 0) return false;
    end = start + piece.length;
  }
  return text.startsWith(head) && text.slice(end).endsWith(tail);
}
