// The field in which a dialog's user picks one partition of a topic.

import { count } from "../format.js";
import { Field } from "../parts.js";
import { html, useMemo, useState } from "../vendor/preact.js";

/**
 * Return `{partition, label, field}` for an action on one partition. On the page of a whole topic,
 * `partition` is undefined until the user has picked one. With `withoutChoice`, the text of an option, none is required.
 */
export function usePartitionChoice({ all, name: own, isWhole }, hint, withoutChoice) {
  const [name, setName] = useState(isWhole ? "" : own);
  const options = useMemo(() => all.map((each) => html`<option value=${each.name}>${each.name}</option>`), [all.length]);
  if (all.length === 1) return { partition: all[0], label: own, field: null };
  const field = html`<${Field} label="Partition" hint=${hint}>
    <select required=${!withoutChoice} value=${name} onChange=${(event) => setName(event.target.value)}>
      <option value="" disabled=${!withoutChoice}>${withoutChoice ?? `Choose one of ${count(all.length)}`}</option>
      ${options}
    </select>
  <//>`;
  return { partition: all.find((each) => each.name === name), label: name || own, field };
}
