// Starts the console: authenticates, then shows the header and the page of the current route.

import { fill, h } from "./lib/dom.js";
import { startHealth } from "./lib/health.js";
import { hasUnsavedChanges, reload, startRouter } from "./lib/router.js";
import { session, sessionEvents } from "./lib/session.js";
import { authenticate } from "./shell/auth.js";
import { header, markCurrent } from "./shell/header.js";
import { ROUTES } from "./shell/routes.js";

// Preload the first page's modules during authentication. If that fails, the router reports the error later.
(ROUTES.find(({ name }) => location.hash.startsWith(`#/${name}`)) ?? ROUTES[0]).load().catch(() => {});
await authenticate();
startHealth();

const app = /** @type {HTMLElement} */ (document.getElementById("app"));
const outlet = h("main", { tabindex: -1 });
// A link to "#main" would change the route.
const skip = h("button.skip-link.button", { type: "button", onclick: () => outlet.focus() }, "Skip to content");
fill(app, skip, header(), outlet);
startRouter({ routes: ROUTES, outlet, onChange: markCurrent });

let shownUser = session.user;
sessionEvents.addEventListener("change", () => {
  // One user's unsaved changes survive new permissions, but are never shown to another user.
  if (session.user !== shownUser || !hasUnsavedChanges()) reload();
  shownUser = session.user;
});
