// Holds the credentials of this tab. A token is kept in sessionStorage. A password or setup secret is kept only in memory.

import { toBase64, toBytes } from "./bytes.js";
import { stored } from "./storage.js";

const token = stored("sessionStorage", "quorate.token");
const details = stored("sessionStorage", "quorate.token-details");

/** @type {string | null} */
let inMemory = null;

/**
 * @typedef {object} TokenDetails
 * @property {number | null} [expiresAt]
 * @property {string} [id] Set if the console created the token, which it then revokes on sign-out.
 */

/** @param {string} secret */
export const bearer = (secret) => `Bearer ${secret}`;

/**
 * @param {string} user
 * @param {string} password
 */
export function basic(user, password) {
  const name = user.replaceAll("%", "%25").replaceAll(":", "%3A");
  return `Basic ${toBase64(toBytes(`${name}:${password}`))}`;
}

/** The value of the `Authorization` header, if there is one. */
export function authorization() {
  const secret = token.get();
  return inMemory ?? (secret ? bearer(secret) : null);
}

/** @returns {TokenDetails} */
export function tokenDetails() {
  return JSON.parse(details.get() ?? "{}");
}

/**
 * @param {string} secret
 * @param {TokenDetails} about
 */
export function keepToken(secret, about) {
  inMemory = null;
  token.set(secret);
  details.set(JSON.stringify(about));
}

/** @param {string} header */
export function keepInMemory(header) {
  forget();
  inMemory = header;
}

export function forget() {
  inMemory = null;
  token.set(null);
  details.set(null);
}
