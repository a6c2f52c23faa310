// The header of every page: navigation, overall health, theme, shortcuts and the signed-in user.

import { fill, h, update } from "../lib/dom.js";
import { health } from "../lib/health.js";
import { href, navigate } from "../lib/router.js";
import { session, sessionEvents } from "../lib/session.js";
import { shortcut, shortcuts } from "../lib/shortcuts.js";
import { stored } from "../lib/storage.js";
import { verdictOf } from "../lib/verdict.js";
import { button, dot } from "../ui/controls.js";
import { openDialog } from "../ui/dialog.js";
import { icon } from "../ui/icons.js";
import { facts } from "../ui/layout.js";
import { signOut } from "./auth.js";
import { ROUTES } from "./routes.js";

const links = ROUTES.map((route) => h("a", { href: href([route.name]) }, icon(route.icon), route.title));

/** @param {string} name The current page. */
export function markCurrent(name) {
  links.forEach((link, index) => link.ariaCurrent = ROUTES[index].name === name ? "page" : null);
}

function healthPill() {
  const element = h("a.health", { id: "health", href: href(["cluster"]), "aria-live": "polite" });
  const draw = () => {
    const { tone, label, title } = verdictOf(health.state);
    element.dataset.tone = tone;
    element.title = title;
    update(element, dot(tone), h("span.truncate", label));
  };
  health.subscribe(draw);
  draw();
  return element;
}

function themeButton() {
  const system = matchMedia("(prefers-color-scheme: dark)");
  const { dataset } = document.documentElement;
  const isDark = () => dataset.theme ? dataset.theme === "dark" : system.matches;
  const draw = () => fill(element, icon(isDark() ? "sun" : "moon"));
  const toggle = () => {
    // Switching to the system's current theme clears the override, so later changes of the system theme apply.
    if (isDark() === system.matches) dataset.theme = isDark() ? "light" : "dark";
    else delete dataset.theme;
    stored("localStorage", "quorate.theme").set(dataset.theme ?? null);
    draw();
  };
  const element = button("Switch theme", { iconOnly: true, kind: "ghost", onclick: toggle });
  system.addEventListener("change", draw);
  shortcut("t", "Switch theme", toggle);
  draw();
  return element;
}

function showShortcuts() {
  const rows = [...shortcuts].map(({ keys, description }) => [
    h("span.row", keys.split(" ").map((key) => h("kbd", key))),
    description,
  ]);
  openDialog({ title: "Keyboard shortcuts", body: facts(rows) });
}

function account() {
  const element = h("div.account");
  const draw = () =>
    fill(
      element,
      session.enabled && [
        session.user && h("span.account-name.truncate", { title: `Roles: ${session.roles.join(", ")}` }, session.user),
        button("Sign out", { icon: "sign-out", iconOnly: true, kind: "ghost", onclick: signOut }),
      ],
    );
  sessionEvents.addEventListener("change", draw);
  draw();
  return element;
}

export function header() {
  for (const { name, title } of ROUTES) shortcut(`g ${name[0]}`, `Go to ${title}`, () => navigate(href([name])));
  shortcut("?", "Show the shortcuts", showShortcuts);
  const help = button("Keyboard shortcuts", {
    icon: "keyboard",
    iconOnly: true,
    kind: "ghost",
    onclick: showShortcuts,
  });
  help.classList.add("desktop-only");
  return h(
    "header.top",
    h(
      "div.top-inner",
      h(
        "a.brand",
        { href: "#/", "aria-label": "Quorate" },
        h("img", { src: "logo.svg", alt: "", width: 26, height: 26 }),
        h("span", "Quorate"),
      ),
      h("nav.nav", { "aria-label": "Pages" }, links),
      h("div.top-tools", healthPill(), help, themeButton(), account()),
    ),
  );
}
