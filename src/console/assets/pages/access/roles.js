// The list of roles, and the dialogs that change them.

import { get, write } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { list, plural } from "../../lib/format.js";
import { href } from "../../lib/router.js";
import { badge } from "../../ui/controls.js";
import { formDialog } from "../../ui/dialog.js";
import { field, input } from "../../ui/forms.js";
import { permissionList, permissionsEditor, rebase, rowsOf, without } from "./permissions.js";
import { checkIsNew, listCard, pathOf, rowButton, save } from "./shared.js";

/** @typedef {import("./shared.js").Role} Role */
/** @typedef {import("./shared.js").User} User */

const PERMISSIONS_SHOWN = 6;
const NAMES_SHOWN = 10;

function createRole() {
  const name = input({ required: true });
  const editor = permissionsEditor(null);
  return formDialog({
    title: "New role",
    wide: true,
    submitLabel: "Create role",
    done: "Role created",
    body: [field("Name", name, "Up to 64 letters, digits, dots, hyphens and underscores."), editor.element],
    async onSubmit() {
      const json = editor.read();
      if (!/^[\w.-]{1,64}$/.test(name.value)) {
        throw new Error(`"${name.value}" is not a valid role name. Use up to 64 of a-z, A-Z, 0-9, ".", "-" and "_".`);
      }
      await checkIsNew("roles", name.value);
      return await save(pathOf("roles", name.value), { create: true, grant: json });
    },
  });
}

/** @param {string} name */
async function editRole(name) {
  const path = pathOf("roles", name);
  /** @type {Role} */
  let role = await get(path);
  let editor = permissionsEditor(role);
  return formDialog({
    title: `Edit role ${name}`,
    wide: true,
    done: "Role saved",
    body: [h("p.muted", "A change applies at once to every user with this role, and to open watches."), editor.element],
    async onSubmit() {
      const json = editor.read();
      /** @type {Role} */
      const current = await get(path);
      if (JSON.stringify(current) !== JSON.stringify(role)) {
        const merged = permissionsEditor(rebase(role, json, current));
        editor.element.replaceWith(merged.element);
        [role, editor] = [current, merged];
        throw new Error(
          "The role was changed after you opened it. Nothing was saved. The list now has that change and yours. Check it, and save again.",
        );
      }
      return await save(path, { grant: without(json, role), revoke: without(role, json) });
    },
  });
}

/** @param {string} name */
async function deleteRole(name) {
  /** @type {{ users: User[] }} */
  const { users } = await get("/v1/auth/users");
  const holders = users.filter((user) => user.roles.includes(name)).map((user) => user.name);
  const others = holders.length > NAMES_SHOWN ? [plural(holders.length - NAMES_SHOWN, "other")] : [];
  const names = list([...holders.slice(0, NAMES_SHOWN), ...others]);
  return formDialog({
    title: `Delete role ${name}?`,
    danger: true,
    submitLabel: "Delete role",
    done: "Role deleted",
    body: holders.length ? `Its permissions are revoked at once from ${names}.` : "No user has this role.",
    onSubmit: () => write("DELETE", pathOf("roles", name)),
  });
}

/** @param {import("../../lib/router.js").Page} page */
export function rolesView(page) {
  return listCard(page, {
    title: "Roles",
    subtitle: "Permissions on prefixes, single keys and ranges.",
    async load(signal) {
      /** @type {[{ roles: Role[] }, { users: User[] }]} */
      const [{ roles }, { users }] = await Promise.all([
        get("/v1/auth/roles", { signal }),
        get("/v1/auth/users", { signal }),
      ]);
      /** @type {Map<string, number>} */
      const holders = new Map();
      for (const name of users.flatMap((user) => user.roles)) holders.set(name, (holders.get(name) ?? 0) + 1);
      return roles.map((role) => ({ ...role, users: holders.get(role.name) ?? 0 }));
    },
    words: (role) => [role.name, ...rowsOf(role).flatMap((row) => [row.from, row.to])],
    columns: (action) => [
      {
        title: "Role",
        cell: ({ name }) => h("div.row", h("strong.wrap", name), name === "admin" && badge("Built in")),
      },
      { title: "Permissions", cell: (role) => permissionList(role, PERMISSIONS_SHOWN) },
      {
        title: "Used by",
        cell: ({ name, users }) =>
          users
            ? h("a", { href: href(["access", "users"], { filter: name }) }, plural(users, "user"))
            : h("span.muted", "No user"),
      },
      {
        title: "",
        cell: ({ name }) =>
          name !== "admin" && h(
            "div.row.access-actions",
            rowButton(`Edit role ${name}`, "edit", action(() => editRole(name))),
            rowButton(`Delete role ${name}`, "trash", action(() => deleteRole(name))),
          ),
      },
    ],
    empty: () => "There are no roles.",
    create: { label: "New role", run: createRole },
  });
}
