// The list of tokens, and the dialogs that create and revoke them. A secret exists only in the dialog that shows it.

import { get, write } from "../../lib/api.js";
import { authorization } from "../../lib/credentials.js";
import { h } from "../../lib/dom.js";
import { dateTime } from "../../lib/format.js";
import { isAdmin, session } from "../../lib/session.js";
import { badge, button, codeBlock, time } from "../../ui/controls.js";
import { formDialog, openDialog } from "../../ui/dialog.js";
import { field, input, select } from "../../ui/forms.js";
import { facts } from "../../ui/layout.js";
import { empty, notice } from "../../ui/states.js";
import { listCard, pathOf, rowButton } from "./shared.js";

/** @typedef {import("./shared.js").Token} Token */
/** @typedef {{ id: string, user: string, token: string, expires_unix_ms: number | null }} NewToken */

const DAY_SECONDS = 86_400;
const LIFETIMES = [
  { value: 3600, label: "1 hour" },
  { value: DAY_SECONDS, label: "1 day" },
  ...[7, 30, 90, 365].map((days) => ({ value: days * DAY_SECONDS, label: `${days} days` })),
  { value: "", label: "Never" },
];

/** @param {string} id A token's id is a part of its secret. */
const isThisSession = (id) => authorization()?.startsWith(`Bearer quorate_${id}_`) ?? false;

/** @param {NewToken} created */
function showSecret({ id, user, token, expires_unix_ms }) {
  const dialog = openDialog({
    title: "Token created",
    body: [
      notice("warn", "Copy the token now", "It is shown only once. The cluster stores only its hash."),
      codeBlock(token),
      facts([
        ["User", user],
        ["Id", h("code", id)],
        ["Expires", expires_unix_ms === null ? "Never" : dateTime(expires_unix_ms)],
        ["Use it with", [h("code", "Authorization: Bearer"), " or ", h("code", "QUORATE_TOKEN")]],
      ]),
    ],
    actions: button("Done", { kind: "primary", onclick: () => dialog.close() }),
  });
}

/** @param {string | null} name */
export function createToken(name) {
  const user = input({ required: true, value: name, readonly: !isAdmin() });
  const note = input({ placeholder: "Billing service, production", autofocus: name !== null });
  const lifetime = select(LIFETIMES, { value: 90 * DAY_SECONDS });
  return formDialog({
    title: "New token",
    submitLabel: "Create token",
    body: [
      field("User", user, "The token has the permissions of this user."),
      field("Note", note, "What the token is for."),
      field("Expires after", lifetime, !isAdmin() && "It expires no later than the token that you are signed in with."),
    ],
    async onSubmit() {
      const json = { user: user.value, note: note.value, ttl_seconds: Number(lifetime.value) || undefined };
      const result = await write("POST", "/v1/auth/tokens", { json });
      return result.outcome === "committed" ? showSecret(result.data) : result;
    },
  });
}

/** @param {Token} token */
function revokeToken({ id, user, note }) {
  return formDialog({
    title: "Revoke this token?",
    danger: true,
    submitLabel: "Revoke token",
    done: "Token revoked",
    body: [
      h("p", "Every client that uses it loses access at once."),
      facts([["User", user], note !== "" && ["Note", note], ["Id", h("code", id)]]),
      isThisSession(id) && notice("warn", "You are signed in with this token", "You will be signed out."),
    ],
    onSubmit: () => write("DELETE", pathOf("tokens", id)),
  });
}

/** @param {Token} token */
function expiry({ expires_unix_ms }) {
  if (expires_unix_ms === null) return h("span.muted", "Never");
  return expires_unix_ms <= Date.now() ? badge("Expired", "bad") : time(expires_unix_ms);
}

/** @param {import("../../lib/router.js").Page} page */
export function tokensView(page) {
  return listCard(page, {
    title: isAdmin() ? "Tokens" : "Your tokens",
    subtitle: "A token's secret is shown only when it is created.",
    async load(signal) {
      /** @type {{ tokens: Token[] }} */
      const { tokens } = await get("/v1/auth/tokens", { signal });
      return tokens.sort((a, b) => a.user.localeCompare(b.user) || a.note.localeCompare(b.note));
    },
    words: ({ id, user, note }) => [id, user, note],
    columns: (action) => [
      {
        title: "User",
        cell: ({ id, user }) =>
          h("div.row", h("strong.wrap", user), isThisSession(id) && badge("This session", "info")),
      },
      { title: "Note", cell: ({ note }) => h("span.wrap", note) },
      { title: "Id", cell: ({ id }) => h("code.muted", id) },
      { title: "Expires", cell: expiry },
      { title: "", cell: (token) => rowButton(`Revoke token ${token.id}`, "trash", action(() => revokeToken(token))) },
    ],
    empty: () => empty("No tokens yet", "A program authenticates with a token.", { icon: "key" }),
    create: { label: "New token", run: () => createToken(session.user) },
  });
}
