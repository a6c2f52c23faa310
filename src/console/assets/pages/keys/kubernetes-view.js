// The summary above a Kubernetes value: what the object is, or why it can't be read.

import { h } from "../../lib/dom.js";
import { count } from "../../lib/format.js";
import { notice } from "../../ui/states.js";
import { encryptionOf, hasKubernetesMagic, identityOf } from "./kubernetes.js";

const LABELS_MAX = 30;

/** @param {import("./kubernetes.js").Identity} identity */
function identityFacts({ apiVersion, kind, name, namespace, labels }) {
  /** @type {(label: string, value: import("../../lib/dom.js").Child) => HTMLElement} */
  const fact = (label, value) => h("div", h("dt", label), h("dd", value));
  const more = labels.length > LABELS_MAX && `and ${count(labels.length - LABELS_MAX)} more`;
  const chips = labels.slice(0, LABELS_MAX).map((label) => h("code", label));
  return h(
    "dl.key-facts",
    fact("Kind", [kind, " ", h("span.muted", apiVersion)]),
    name && fact("Name", name),
    namespace && fact("Namespace", namespace),
    labels.length > 0 && fact("Labels", h("span.object-labels", chips, more)),
  );
}

/** @param {Uint8Array} bytes */
function whyUnreadable(bytes) {
  const encryption = encryptionOf(bytes);
  if (encryption) {
    const text = `The API server encrypted this value (${encryption}). Quorate can't decrypt it; read it with kubectl.`;
    return notice("info", "Encrypted by Kubernetes", text);
  }
  return hasKubernetesMagic(bytes) &&
    notice("warn", "Not decoded", "This value begins like a Kubernetes object, but it is truncated or corrupt.");
}

/** @param {Uint8Array} bytes */
export function kubernetesSummary(bytes) {
  const identity = identityOf(bytes);
  const content = identity ? identityFacts(identity) : whyUnreadable(bytes);
  return content && h("div.object-summary", content);
}
