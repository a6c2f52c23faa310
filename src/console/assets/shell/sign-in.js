// The sign-in form, for a password or a token.

import { ApiError, request } from "../lib/api.js";
import { basic, bearer, keepInMemory } from "../lib/credentials.js";
import { fill, h } from "../lib/dom.js";
import { identify, refreshSession, useToken } from "../lib/session.js";
import { button, segmented, whileBusy } from "../ui/controls.js";
import { field, input } from "../ui/forms.js";
import { errorNotice, notice } from "../ui/states.js";
import { toast } from "../ui/toast.js";

/**
 * Trims a pasted secret, and rejects one that cannot be sent in a header.
 * @param {string} text
 */
export function checkSecret(text) {
  const secret = text.trim().replace(/^Bearer\s+/i, "");
  if (/^[!-~]+$/.test(secret)) return secret;
  throw new Error("The text has spaces or characters other than ASCII. Copy it again.");
}

/**
 * @param {string} user
 * @param {string} password
 */
async function withPassword(user, password) {
  try {
    const options = { json: { user, password }, authorization: null };
    const { data } = await request("POST", "/v1/auth/sign-in", options);
    await useToken(data.token, { id: data.id, expiresAt: data.expires_unix_ms });
  } catch (error) {
    if (!(error instanceof ApiError) || error.status < 500) throw error;
    // Creating a token is a write. An operator must still get in when the cluster cannot commit one.
    await identify(basic(user, password));
    keepInMemory(basic(user, password));
    await refreshSession();
    const detail = "The cluster could not create a token. Reloading this tab signs you out.";
    toast("Signed in without a token", { tone: "info", detail });
  }
}

/** @param {string} text */
async function withToken(text) {
  const token = checkSecret(text);
  await identify(bearer(token));
  await useToken(token);
}

/** @param {string | null} reason Why the user must sign in again. */
export function signInView(reason) {
  const user = input({ name: "username", autocomplete: "username", required: true });
  const password = input({ name: "password", type: "password", autocomplete: "current-password", required: true });
  const token = input({ type: "password", required: true });
  const fields = h("div.stack");
  const problem = h("div.dialog-problem", reason && notice("info", null, reason));
  const submit = button("Sign in", { type: "submit", kind: "primary" });

  /** @param {string} method */
  function choose(method) {
    if (method === "token") fill(fields, field("Token", token, "A token from quorate auth token create, or a JWT."));
    else fill(fields, field("User name", user), field("Password", password));
    queueMicrotask(() => fields.querySelector("input")?.focus());
  }

  async function signIn() {
    try {
      await (token.isConnected ? withToken(token.value) : withPassword(user.value.trim(), password.value));
    } catch (error) {
      fill(problem, errorNotice(error));
      (token.isConnected ? token : password).select();
    }
  }

  /** @param {Event} event */
  function onsubmit(event) {
    event.preventDefault();
    whileBusy(submit, signIn);
  }

  choose("password");
  const methods = [{ value: "password", label: "Password" }, { value: "token", label: "Token" }];
  const isLoopback = /^(localhost|127\.[\d.]+|\[::1\])$/.test(location.hostname);
  return h(
    "form.sign-in.card.stack",
    { onsubmit },
    h("img", { src: "logo.svg", alt: "", width: 40, height: 40 }),
    h("div", h("h1", "Sign in to Quorate"), h("p.muted", location.host)),
    segmented("Sign-in method", methods, "password", choose),
    fields,
    problem,
    submit,
    location.protocol === "http:" && !isLoopback &&
      notice("warn", null, "This connection is not encrypted. Anyone on the network path can read your credentials."),
  );
}
