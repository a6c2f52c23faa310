// The Access page: users, roles, tokens and the audit log. A user who is not an administrator sees their own account.

import { h } from "../../lib/dom.js";
import { href } from "../../lib/router.js";
import { isAdmin, session } from "../../lib/session.js";
import { tabs } from "../../ui/controls.js";
import { pageHeader } from "../../ui/layout.js";
import { empty } from "../../ui/states.js";
import { accountView } from "./account.js";
import { auditView } from "./audit.js";
import { disabledNotice, enabledCard, unknownNotice } from "./authentication.js";
import { rolesView } from "./roles.js";
import { tokensView } from "./tokens.js";
import { usersView } from "./users.js";

const SECTIONS = [
  { name: "users", label: "Users", view: usersView },
  { name: "roles", label: "Roles", view: rolesView },
  { name: "tokens", label: "Tokens", view: tokensView },
  { name: "audit", label: "Audit log", view: auditView },
];

/** @param {import("../../lib/router.js").Page} page */
export function render(page) {
  if (!isAdmin()) {
    const subtitle = "Your permissions and tokens. Only administrators see other users and the audit log.";
    return page.root.append(pageHeader("Access", { subtitle }), accountView(page), tokensView(page));
  }
  const current = SECTIONS.find(({ name }) => name === (page.path[0] ?? "users"));
  if (current) page.setTitle(current.label);
  const links = SECTIONS.map(({ name, label }) => ({
    label,
    href: href(["access", name]),
    current: name === current?.name,
  }));
  page.root.append(h(
    "div.stack",
    pageHeader("Access", { subtitle: "Who can read and change what, and who did." }),
    !session.enabled && (session.grants === null ? unknownNotice() : disabledNotice()),
    tabs(links),
    current ? current.view(page) : empty("Section not found", "Choose one of the sections above.", { icon: "help" }),
    session.enabled && current?.name === "users" && enabledCard(),
  ));
}
