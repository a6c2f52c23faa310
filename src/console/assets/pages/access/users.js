// The list of users and claim mappings, and the dialogs that change them.

import { get, write } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { plural } from "../../lib/format.js";
import { href } from "../../lib/router.js";
import { session } from "../../lib/session.js";
import { badge } from "../../ui/controls.js";
import { formDialog } from "../../ui/dialog.js";
import { checkbox, field, input } from "../../ui/forms.js";
import { empty, notice } from "../../ui/states.js";
import { checkIsNew, listCard, pathOf, rowButton, save } from "./shared.js";
import { createToken } from "./tokens.js";

/** @typedef {import("./shared.js").Role} Role */
/** @typedef {import("./shared.js").Token} Token */
/** @typedef {import("./shared.js").User} User */

/** @param {string} name */
const isMapping = (name) => name.startsWith("claim:");

const passwordInput = () => input({ type: "password", autocomplete: "new-password", minlength: 8 });

/** @param {string[]} chosen */
async function rolesEditor(chosen) {
  /** @type {{ roles: Role[] }} */
  const { roles } = await get("/v1/auth/roles");
  const names = [...new Set([...roles.map((role) => role.name), ...chosen])];
  const boxes = names.map((name) => checkbox(name, { checked: chosen.includes(name) }));
  const choices = h("div.access-choices", boxes.map((box) => box.element));
  return {
    element: h("fieldset.access-fieldset", h("legend", "Roles"), choices),
    read: () => names.filter((_, index) => boxes[index].input.checked),
  };
}

async function createUser() {
  const [name, password, roles] = [input({ required: true }), passwordInput(), await rolesEditor([])];
  return formDialog({
    title: "New user",
    submitLabel: "Create user",
    done: "User created",
    body: [
      field("Name", name, "No spaces. The name claim:CLAIM=VALUE gives the roles to every JWT with that claim."),
      roles.element,
      field("Password", password, "At least 8 characters. Leave it empty for a program, and create a token instead."),
    ],
    async onSubmit() {
      await checkIsNew("users", name.value);
      const patch = { create: true, grant: roles.read(), password: password.value || undefined };
      return await save(pathOf("users", name.value), patch);
    },
  });
}

/** @param {string} name */
async function editUser(name) {
  const path = pathOf("users", name);
  /** @type {User} */
  const user = await get(path);
  const [password, roles] = [passwordInput(), await rolesEditor(user.roles)];
  return formDialog({
    title: `Edit user ${name}`,
    done: "User saved",
    body: [
      roles.element,
      !isMapping(name) && field("New password", password, "At least 8 characters. Leave it empty to change nothing."),
    ],
    async onSubmit() {
      const chosen = roles.read();
      const added = chosen.filter((role) => !user.roles.includes(role));
      const removed = user.roles.filter((role) => !chosen.includes(role));
      // Only this dialog's changes are applied, so it does not bring back a role that was revoked meanwhile.
      /** @type {User} */
      const current = await get(path);
      const revoke = removed.filter((role) => current.roles.includes(role));
      return await save(path, { grant: added, revoke, password: password.value || undefined });
    },
  });
}

/** @param {string} name */
function deleteUser(name) {
  return formDialog({
    title: `Delete user ${name}?`,
    danger: true,
    submitLabel: "Delete user",
    done: "User deleted",
    body: [
      h("p", "The user loses access at once, and all of the user's tokens are revoked. No keys are deleted."),
      name === session.user && notice("warn", "This is your own user", "You will be signed out."),
    ],
    onSubmit: () => write("DELETE", pathOf("users", name)),
  });
}

/** @param {string[]} roles */
export function roleBadges(roles) {
  if (!roles.length) return h("span.muted", "None");
  return h("div.row", roles.map((role) => badge(role, role === "admin" ? "accent" : "neutral")));
}

/** @param {User & { tokens: number }} user */
function credentials({ name, has_password, tokens }) {
  if (isMapping(name)) return "JWT with this claim";
  if (!tokens) return has_password ? "Password" : h("span.muted", "No password or token");
  const link = h("a", { href: href(["access", "tokens"], { filter: name }) }, plural(tokens, "token"));
  return [has_password && "Password, ", link];
}

/** @param {import("../../lib/router.js").Page} page */
export function usersView(page) {
  return listCard(page, {
    title: "Users",
    subtitle: "People, programs and JWT claim mappings.",
    async load(signal) {
      /** @type {[{ users: User[] }, { tokens: Token[] }]} */
      const [{ users }, { tokens }] = await Promise.all([
        get("/v1/auth/users", { signal }),
        get("/v1/auth/tokens", { signal }),
      ]);
      /** @type {Map<string, number>} */
      const counts = new Map();
      for (const { user } of tokens) counts.set(user, (counts.get(user) ?? 0) + 1);
      return users.map((user) => ({ ...user, tokens: counts.get(user.name) ?? 0 }));
    },
    words: (user) => [user.name, ...user.roles],
    columns: (action) => [
      {
        title: "User",
        cell: ({ name }) => h("div.row", h("strong.wrap", name), name === session.user && badge("You", "info")),
      },
      { title: "Roles", cell: (user) => roleBadges(user.roles) },
      { title: "Credentials", cell: credentials },
      {
        title: "",
        cell: ({ name }) =>
          h(
            "div.row.access-actions",
            !isMapping(name) && rowButton(`New token for ${name}`, "key", action(() => createToken(name))),
            rowButton(`Edit user ${name}`, "edit", action(() => editUser(name))),
            rowButton(`Delete user ${name}`, "trash", action(() => deleteUser(name))),
          ),
      },
    ],
    empty: () => empty("No users yet", "Create a user for each person and each program.", { icon: "user" }),
    create: { label: "New user", run: createUser },
  });
}
