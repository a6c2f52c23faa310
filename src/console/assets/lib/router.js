// Routes in the URL fragment, `#/page/segment?name=value`. Leaving a page aborts its signal, which ends all its work.

import { fill, h } from "./dom.js";
import { isAbort } from "./errors.js";
import { closeDialogs, confirm } from "../ui/dialog.js";
import { empty, errorState } from "../ui/states.js";

/**
 * @typedef {object} Page
 * @property {HTMLElement} root
 * @property {string[]} path The decoded segments after the page's name.
 * @property {URLSearchParams} query
 * @property {AbortSignal} signal
 * @property {(cleanUp: () => void) => void} onLeave
 * @property {(title: string) => void} setTitle
 * @property {(handler: () => void) => void} onRoute Handles route changes within the page, instead of a new render.
 * @property {(hasUnsavedChanges: () => boolean) => void} guard Confirms navigation while changes are unsaved.
 */
/** @typedef {{ name: string, title: string, load: () => Promise<{ render: (page: Page) => unknown }> }} Route */
/**
 * @typedef {object} Visit
 * @property {string} name
 * @property {string} hash
 * @property {Page} page
 * @property {AbortController} controller
 * @property {() => void} [onRoute]
 * @property {() => boolean} [hasUnsavedChanges]
 */

/** @typedef {{ routes: Route[], outlet: HTMLElement, onChange: (name: string) => void }} Router */

/** @type {Router | null} */
let router = null;
/** @type {Visit | null} */
let visit = null;

/**
 * @param {string[]} segments
 * @param {Record<string, string | number | boolean | null | undefined>} [params]
 */
export function href(segments, params = {}) {
  const query = Object.entries(params).filter(([, value]) => value !== null && value !== undefined)
    .map(([name, value]) => `${name}=${encodeURIComponent(String(value)).replaceAll("%2F", "/")}`).join("&");
  return `#/${segments.map(encodeURIComponent).join("/")}${query ? `?${query}` : ""}`;
}

/**
 * @param {string} hash
 * @param {{ replace?: boolean }} [options]
 */
export function navigate(hash, { replace = false } = {}) {
  if (replace) location.replace(hash);
  else location.hash = hash;
}

/** @param {string} segment */
function decode(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

function currentRoute() {
  const [path, ...query] = location.hash.replace(/^#\/?/, "").split("?");
  const [name = router?.routes[0].name ?? "", ...rest] = path.split("/").filter(Boolean).map(decode);
  return { name, path: rest, query: new URLSearchParams(query.join("?")) };
}

export const hasUnsavedChanges = () => visit?.hasUnsavedChanges?.() ?? false;

/** Renders the current page anew. */
export async function reload() {
  if (!router) return;
  const isFirst = visit === null;
  visit?.controller.abort();
  const { name, path, query } = currentRoute();
  const route = router.routes.find((route) => route.name === name);
  const controller = new AbortController();
  const { signal } = controller;
  const root = h("div.page.stack", { "data-page": name });
  /** @type {Page} */
  const page = {
    root,
    path,
    query,
    signal,
    onLeave: (cleanUp) => signal.aborted ? cleanUp() : signal.addEventListener("abort", () => cleanUp()),
    setTitle: (title) => void (signal.aborted || (document.title = `${title} · Quorate`)),
    onRoute: (handler) => void (current.onRoute = handler),
    guard: (check) => void (current.hasUnsavedChanges = check),
  };
  /** @type {Visit} */
  const current = visit = { name, hash: location.hash, page, controller };
  page.setTitle(route?.title ?? "Page not found");
  fill(router.outlet, root);
  router.onChange(name);
  if (!isFirst && !document.querySelector("dialog[open]")) router.outlet.focus({ preventScroll: true });
  if (!route) {
    const action = h("a.button", { href: "#/" }, "Go to the cluster");
    return fill(root, empty("Page not found", "The console has no page at this address.", { icon: "help", action }));
  }
  try {
    const { render } = await route.load();
    if (!signal.aborted) await render(page);
  } catch (error) {
    // A browser does not fetch a module again once it has failed, so only a full reload helps.
    if (!isAbort(error)) fill(root, errorState(error, () => location.reload()));
  }
}

async function onHashChange() {
  if (!visit || location.hash === visit.hash) return;
  if (hasUnsavedChanges()) {
    const wanted = location.hash;
    history.replaceState(null, "", visit.hash || "#/");
    const body = "Your changes have not been saved.";
    if (!await confirm({ title: "Discard changes?", body, confirmLabel: "Discard", danger: true })) return;
    history.replaceState(null, "", wanted || "#/");
  }
  const { name, path, query } = currentRoute();
  if (name === visit.name && visit.onRoute) {
    visit.hash = location.hash;
    Object.assign(visit.page, { path, query });
    return visit.onRoute();
  }
  closeDialogs();
  scrollTo(0, 0);
  await reload();
}

/** @param {Router} options The first route is the default. */
export function startRouter(options) {
  router = options;
  addEventListener("hashchange", onHashChange);
  addEventListener("beforeunload", (event) => hasUnsavedChanges() && event.preventDefault());
  reload();
}
