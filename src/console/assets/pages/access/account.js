// The caller's own roles and permissions.

import { get } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { card, facts } from "../../ui/layout.js";
import { live } from "../../ui/states.js";
import { permissionList } from "./permissions.js";
import { roleBadges } from "./users.js";

/** @typedef {import("./permissions.js").Permissions & { user: string | null, roles: string[] }} Account */

/** @param {import("../../lib/router.js").Page} page */
export function accountView(page) {
  /** @param {Account} account */
  const view = (account) =>
    facts([
      ["User", h("strong", account.user)],
      ["Roles", roleBadges(account.roles)],
      ["Permissions", permissionList(account)],
    ]);
  const options = { signal: page.signal, intervalMs: 30_000 };
  const { element } = live((signal) => get("/v1/auth/permissions", { signal }), view, options);
  return card({ title: "Your account" }, element);
}
