// Builds DOM nodes. Strings always become text nodes, so data from the cluster is never parsed as markup.

/** @typedef {Node | string | number | null | undefined | false | Children} Child */
/** @typedef {Child[]} Children */
/** @typedef {Record<string, unknown>} Attributes */
/**
 * @template {string} S
 * @typedef {S extends `${infer T}.${string}` ? ElementOf<T>
 *   : S extends keyof HTMLElementTagNameMap ? HTMLElementTagNameMap[S] : HTMLElement} ElementOf
 */

/**
 * @param {Child} child
 * @returns {Node[]}
 */
function nodes(child) {
  if (child === null || child === undefined || child === false || child === "") return [];
  if (Array.isArray(child)) return child.flatMap(nodes);
  return [child instanceof Node ? child : document.createTextNode(String(child))];
}

/**
 * @param {HTMLElement | SVGElement} element
 * @param {string} name
 * @param {unknown} value
 */
function setAttribute(element, name, value) {
  if (value === null || value === undefined) return;
  if (name.startsWith("on")) {
    if (typeof value === "function") element.addEventListener(name.slice(2), /** @type {EventListener} */ (value));
  } else if (name === "style") {
    // The content security policy forbids the style attribute, but not the CSSOM.
    for (const [property, text] of Object.entries(value)) {
      const dashed = property.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`);
      element.style.setProperty(dashed, String(text));
    }
  } else if (name === "class") {
    if (value) element.classList.add(...String(value).split(" ").filter(Boolean));
  } else if (name === "value" && element.matches("input, textarea, select")) {
    Object.assign(element, { value: String(value) });
  } else if (typeof value === "boolean" && !name.startsWith("aria-") && name !== "spellcheck") {
    element.toggleAttribute(name, value);
  } else {
    element.setAttribute(name, String(value));
  }
}

/**
 * @param {HTMLElement | SVGElement} element
 * @param {string[]} classes
 * @param {Attributes | Child} first
 * @param {Child[]} rest
 */
function build(element, classes, first, rest) {
  const isAttributes = typeof first === "object" && first !== null && !Array.isArray(first) && !(first instanceof Node);
  if (classes.length) element.classList.add(...classes);
  // Children come first: the value of a select needs its options.
  for (const node of nodes(isAttributes ? rest : [first, rest])) element.append(node);
  if (isAttributes) { for (const [name, value] of Object.entries(first)) setAttribute(element, name, value); }
}

/**
 * Creates an HTML element, such as `h("a.link", { href }, "text")`.
 * @template {string} S
 * @param {S} selector The tag, then classes after dots.
 * @param {Attributes | Child} [first]
 * @param {...Child} children
 * @returns {ElementOf<S>}
 */
export function h(selector, first, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = document.createElement(tag);
  build(element, classes, first, children);
  return /** @type {ElementOf<S>} */ (element);
}

/**
 * Creates an SVG element, as {@link h} does.
 * @param {string} selector
 * @param {Attributes | Child} [first]
 * @param {...Child} children
 */
export function svg(selector, first, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  build(element, classes, first, children);
  return element;
}

/**
 * @param {Element} element
 * @param {...Child} children
 */
export function fill(element, ...children) {
  element.replaceChildren(...nodes(children));
}

/** Containers without handlers or state. `reconcile` keeps such an element and updates its children. */
const CONTAINERS = ".stack, .stack-s, .grid, .card, .card-body, .table-wrap, table, tbody, tr, ul, ol, dl";

/**
 * @param {Element} parent
 * @param {Node[]} wanted
 */
function reconcile(parent, wanted) {
  const present = [...parent.childNodes];
  // If the caller reuses a child at a new position, comparing by position would pair it with the wrong node.
  if (wanted.some((node, index) => node.parentNode === parent && present[index] !== node)) {
    return parent.replaceChildren(...wanted);
  }
  wanted.forEach((node, index) => {
    const old = present[index];
    if (!old) parent.append(node);
    else if (old.isEqualNode(node)) return;
    else if (
      old instanceof Element && old.matches(CONTAINERS) && old.cloneNode().isEqualNode(node.cloneNode())
    ) reconcile(old, [...node.childNodes]);
    else old.replaceWith(node);
  });
  for (const old of present.slice(wanted.length)) old.remove();
}

/**
 * As {@link fill}, for polled data. Keeps unchanged nodes, with their handlers, so that focus and selection survive.
 * A focused control that is replaced passes the focus to the one with the same `data-key`.
 * @param {Element} element
 * @param {...Child} children
 */
export function update(element, ...children) {
  const focused = document.activeElement;
  const key = element.contains(focused) ? focused?.getAttribute("data-key") : null;
  reconcile(element, nodes(children));
  if (key && document.activeElement !== focused) {
    const successor = element.querySelector(`[data-key="${CSS.escape(key)}"]`);
    if (successor instanceof HTMLElement) successor.focus({ preventScroll: true });
  }
}

let lastId = 0;

export function uid() {
  return `id-${++lastId}`;
}
