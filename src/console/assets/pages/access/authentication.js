// Enables and disables authentication.

import { write } from "../../lib/api.js";
import { toBase64 } from "../../lib/bytes.js";
import { authorization, bearer, forget, keepToken } from "../../lib/credentials.js";
import { h } from "../../lib/dom.js";
import { list } from "../../lib/format.js";
import { refreshSession, useToken } from "../../lib/session.js";
import { button, codeBlock } from "../../ui/controls.js";
import { confirm, formDialog } from "../../ui/dialog.js";
import { checkbox, field, input } from "../../ui/forms.js";
import { card } from "../../ui/layout.js";
import { notice } from "../../ui/states.js";
import { reportWrite, toast } from "../../ui/toast.js";

/** @param {number} length */
const randomBytes = (length) => crypto.getRandomValues(new Uint8Array(length));

/** The first token is generated here and saved before the request, so a lost response cannot lock anyone out. */
function generateToken() {
  const id = Array.from(randomBytes(8), (byte) => byte.toString(16).padStart(2, "0")).join("");
  const secret = toBase64(randomBytes(32)).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
  return `quorate_${id}_${secret}`;
}

async function enable() {
  const token = generateToken();
  const user = input({ required: true, value: "root" });
  const mayBeEnabled = await formDialog({
    title: "Enable authentication",
    submitLabel: "Enable",
    done: "Authentication is enabled",
    body: [
      notice("warn", "Clients without credentials are rejected from now on", "Give your programs their tokens first."),
      field("First administrator", user),
      h(
        "div.field",
        h("strong.small", "The administrator's token"),
        codeBlock(token),
        h("p.hint", "It is shown only once, and does not expire."),
      ),
      checkbox("I have saved the token", { required: true }).element,
    ],
    async onSubmit() {
      // The node ignores the token until the change applies. From then on, the tab's polls need it.
      if (authorization() === null) keepToken(token, {});
      const result = await write("POST", "/v1/auth/enable", { json: { user: user.value, token } });
      if (result.outcome !== "rejected") keepToken(token, {});
      else if (authorization() === bearer(token)) forget();
      const others = result.data?.other_administrators;
      if (others?.length) toast("There are other administrators", { tone: "warn", detail: list(others) });
      return result;
    },
  });
  // Ignore errors: the page header already reports an unreachable node.
  if (mayBeEnabled) await useToken(token).catch(() => {});
}

async function disable() {
  const isConfirmed = await confirm({
    title: "Disable authentication?",
    body: "Every client that a node serves can then read and change everything. Users, roles and tokens are kept.",
    confirmLabel: "Disable",
    danger: true,
    typeToConfirm: "disable",
  });
  if (!isConfirmed) return;
  reportWrite(await write("POST", "/v1/auth/disable"), "Authentication is disabled");
  await refreshSession().catch(() => {});
}

export function enabledCard() {
  const status = h("div", h("h2", "Authentication is enabled"), h("p.muted.small", "Clients need valid credentials."));
  return card({}, h("div.spread", status, button("Disable authentication", { onclick: disable })));
}

export function unknownNotice() {
  const text = "This node could not report it. Open another member's console, or wait until this node is ready.";
  return notice("warn", "Whether authentication is enabled is unknown", text);
}

export function disabledNotice() {
  return notice(
    "warn",
    "Authentication is disabled",
    h(
      "div.stack-s",
      h("p", "Every client that a node serves can read and change everything. To change that without an outage:"),
      h(
        "ol.access-steps",
        h("li", "Create a role and a user for each program."),
        h("li", "Create a token for each user, and deploy it. Tokens are ignored until the last step."),
        h("li", "Enable authentication. That also creates the first administrator."),
      ),
      h("div", button("Enable authentication", { kind: "primary", icon: "shield", onclick: enable })),
    ),
  );
}
