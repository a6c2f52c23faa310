// Recognizes the values that the Kubernetes API server stores: protobuf, JSON and encrypted ones.

import { show, startsWith, toText } from "../../lib/bytes.js";
import { pack } from "./bytestring.js";
import { SCHEMA } from "./kubernetes-schema.js";
import { bytesAt, FieldTree, readFields } from "./protobuf.js";

/** @typedef {import("./protobuf.js").Field} Field */
/** @typedef {{ apiVersion: string, kind: string, name: string, namespace: string, labels: string[] }} Identity */

const MAGIC = "k8s\0";
/** Field numbers of the envelope (`runtime.Unknown`), of every object, and of `ObjectMeta`. */
const [TYPE, RAW] = [1, 2];
const METADATA = 1;
const [NAME, NAMESPACE, LABELS] = [1, 3, 11];
/** Longer than any valid name or label. */
const NAME_BYTES_MAX = 512;

/** @type {(fields: Field[] | null, number: number) => string} */
const nameAt = (fields, number) => show(bytesAt(fields, number).subarray(0, NAME_BYTES_MAX));

/** @param {Uint8Array} bytes */
export function hasKubernetesMagic(bytes) {
  return startsWith(bytes, MAGIC);
}

/**
 * The provider and the name of the key or KMS plugin, if the API server encrypted this value.
 * @param {Uint8Array} bytes
 */
export function encryptionOf(bytes) {
  const match = /^k8s:enc:(\w+):(v\d+):([^:]*):/.exec(pack(bytes.subarray(0, NAME_BYTES_MAX)));
  if (!match) return null;
  const [{ length }, provider, version, name] = match;
  const shown = show(bytes.subarray(length - 1 - name.length, length - 1));
  return `${provider} ${version}, ${provider === "kms" ? "plugin" : "key"} ${shown}`;
}

/** @param {Uint8Array} bytes */
function envelopeOf(bytes) {
  const fields = hasKubernetesMagic(bytes) ? readFields(bytes.subarray(MAGIC.length)) : null;
  const type = readFields(bytesAt(fields, TYPE));
  const [apiVersion, kind] = [nameAt(type, 1), nameAt(type, 2)];
  return kind ? { apiVersion, kind, raw: bytesAt(fields, RAW) } : null;
}

/**
 * @param {Uint8Array} bytes
 * @returns {Identity | null}
 */
function jsonIdentity(bytes) {
  const text = toText(bytes);
  if (!text?.includes('"apiVersion"')) return null;
  const name = (/** @type {unknown} */ value) => typeof value === "string" ? show(value.slice(0, NAME_BYTES_MAX)) : "";
  try {
    const { apiVersion, kind, metadata } = JSON.parse(text);
    if (!name(apiVersion) || !name(kind) || !name(metadata?.name)) return null;
    const labels = Object.entries(metadata.labels instanceof Object ? metadata.labels : {});
    return {
      apiVersion: name(apiVersion),
      kind: name(kind),
      name: name(metadata.name),
      namespace: name(metadata.namespace),
      labels: labels.map((pair) => pair.map(name).join("=")),
    };
  } catch {
    return null;
  }
}

/**
 * What identifies a Kubernetes object, escaped for display; null for any other value.
 * @param {Uint8Array} bytes
 * @returns {Identity | null}
 */
export function identityOf(bytes) {
  const envelope = envelopeOf(bytes);
  if (!envelope) return jsonIdentity(bytes);
  const { apiVersion, kind, raw } = envelope;
  const metadata = readFields(bytesAt(readFields(raw), METADATA)) ?? [];
  const labels = metadata.filter(({ number }) => number === LABELS).map((field) => {
    const entry = readFields(bytesAt([field], LABELS), { items: 2 });
    return `${nameAt(entry, 1)}=${nameAt(entry, 2)}`;
  });
  return { apiVersion, kind, name: nameAt(metadata, NAME), namespace: nameAt(metadata, NAMESPACE), labels };
}

/**
 * The fields of a Kubernetes object in protobuf; null for any other value.
 * @param {Uint8Array} bytes
 */
export function fieldTreeOf(bytes) {
  const envelope = envelopeOf(bytes);
  if (!envelope) return null;
  const { apiVersion, kind, raw } = envelope;
  const [tree, fields, type] = [new FieldTree(SCHEMA), readFields(raw), `${apiVersion}/${kind}`];
  tree.lines.push(`apiVersion: ${apiVersion}\n`, `kind: ${kind}\n`);
  if (fields) tree.addFields(fields, type in SCHEMA ? type : "Object");
  else tree.add("raw", raw, "Object");
  return { text: tree.lines.join(""), isPartial: tree.isPartial };
}
