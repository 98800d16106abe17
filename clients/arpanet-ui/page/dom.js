// Describes elements, and changes the document to match. Elements that stay keep their focus, selection and scroll position.
//
// Text becomes a text node, and is never parsed as HTML.

/** @typedef {Record<string, string | number | boolean | null | undefined>} Attributes */
/** @typedef {{ tag: string, attributes: Attributes, children: (View | string)[] }} View */
/** @typedef {View | string | number | false | null | undefined | Children} Child */
/** @typedef {Array<Child>} Children */

const SVG = "http://www.w3.org/2000/svg";

/** @type {WeakMap<Node, View>} */
const views = new WeakMap();

/**
 * Describes an element. The attribute `key` identifies it among its siblings.
 * @param {string} tag
 * @param {Attributes} attributes
 * @param {Children} children Empty values are skipped, and lists are flattened.
 * @returns {View}
 */
export function h(tag, attributes, ...children) {
  return { tag, attributes, children: flatten(children, []) };
}

/**
 * @param {Children} children
 * @param {(View | string)[]} flat
 * @returns {(View | string)[]}
 */
function flatten(children, flat) {
  for (const child of children) {
    if (Array.isArray(child)) flatten(child, flat);
    else if (typeof child === "number") flat.push(String(child));
    else if (child) flat.push(child);
  }
  return flat;
}

/**
 * Changes the content of an element.
 * @param {Element} parent
 * @param {Children} children
 * @returns {void}
 */
export function render(parent, ...children) {
  updateChildren(parent, flatten(children, []));
}

/**
 * @param {View | string | undefined} view
 * @returns {string}
 */
function identify(view) {
  return typeof view === "object" ? `${view.tag} ${view.attributes.key ?? ""}` : "";
}

/**
 * @param {Element} parent
 * @param {(View | string)[]} children
 * @returns {void}
 */
function updateChildren(parent, children) {
  /** @type {ChildNode | null} */
  let next = parent.firstChild;
  let same = 0;
  for (; next && same < children.length && identify(views.get(next)) === identify(children[same]); next = next.nextSibling) {
    update(next, children[same++]);
  }
  if (!next && same === children.length) return;

  /** @type {Map<string, ChildNode[]>} */
  const unused = new Map();
  const last = next ? next.previousSibling : parent.lastChild;
  for (; next; next = next.nextSibling) {
    const identity = identify(views.get(next));
    if (!unused.get(identity)?.push(next)) unused.set(identity, [next]);
  }
  const nodes = children.slice(same).map((view) => {
    const node = unused.get(identify(view))?.shift() ?? create(parent, view);
    update(node, view);
    return node;
  });
  // Removals come first, because an element that moves loses its focus.
  for (const node of [...unused.values()].flat()) node.remove();
  next = last ? last.nextSibling : parent.firstChild;
  for (const node of nodes) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/**
 * @param {Element} parent
 * @param {View | string} view
 * @returns {ChildNode}
 */
function create(parent, view) {
  if (typeof view === "string") return document.createTextNode(view);
  const isSvg = view.tag === "svg" || parent.namespaceURI === SVG;
  return isSvg ? document.createElementNS(SVG, view.tag) : document.createElement(view.tag);
}

/**
 * @param {ChildNode} node
 * @param {View | string} view
 * @returns {void}
 */
function update(node, view) {
  if (typeof view === "string") {
    if (node.nodeValue !== view) node.nodeValue = view;
    return;
  }
  const element = /** @type {Element} */ (node);
  const previous = views.get(element);
  if (previous === view) return;
  const before = previous?.attributes ?? {};
  for (const name in before) {
    if (!(name in view.attributes)) element.removeAttribute(name);
  }
  for (const name in view.attributes) {
    const value = view.attributes[name];
    if (name === "key" || value === before[name]) continue;
    if (value === false || value === null || value === undefined) element.removeAttribute(name);
    else element.setAttribute(name, String(value));
  }
  updateChildren(element, view.children);
  views.set(element, view);
}
