// Updates the document in place, so that a refresh keeps focus, selection and scroll positions.
// Strings only ever become text nodes or attribute values.

/** @typedef {Record<string, string | number | boolean | undefined | (() => void)>} Props */
/** @typedef {{tag: string, props: Props, children: (View | string)[]}} View */
/** @typedef {View | string | false | null | undefined} Child */

/** The view from which each element was last updated. @type {WeakMap<Node, View>} */
const views = new WeakMap();

/**
 * Describes an element. Props are attributes, except for `key` (its identity among its siblings),
 * `onclick`, and CSS variables.
 * @param {string} selector A tag name, optionally followed by classes: `div.card.wide`.
 * @param {Props} props
 * @param {...(Child | Child[])} children
 * @returns {View}
 */
export function h(selector, props = {}, ...children) {
  const [tag = "div", ...classes] = selector.split(".");
  return { tag, props: { class: classes.join(" ") || undefined, ...props }, children: visible(children) };
}

/** @param {(Child | Child[])[]} children */
function visible(children) {
  return /** @type {(View | string)[]} */ (children.flat().filter(Boolean));
}

/**
 * Makes the content of `parent` match `children`.
 * @param {Element} parent
 * @param {...(Child | Child[])} children
 */
export function render(parent, ...children) {
  const focused = document.activeElement;
  updateChildren(parent, visible(children));
  // An element loses the focus when it is moved.
  if (focused instanceof HTMLElement && focused.isConnected && focused !== document.activeElement) {
    focused.focus({ preventScroll: true });
  }
}

/**
 * Returns a function that names each sibling in turn: by key, or else by tag, class and position.
 * @returns {(child: View | string) => string}
 */
function siblingNamer() {
  /** @type {Map<string, number>} */
  const counts = new Map();
  return (child) => {
    const kind = typeof child === "string" ? "" : `${child.tag} ${child.props.key ?? child.props.class}`;
    const count = counts.get(kind) ?? 0;
    counts.set(kind, count + 1);
    return `${count} ${kind}`;
  };
}

/**
 * @param {Element} parent
 * @param {(View | string)[]} children
 */
function updateChildren(parent, children) {
  const [oldName, newName] = [siblingNamer(), siblingNamer()];
  const unused = new Map([...parent.childNodes].map((node) => [oldName(views.get(node) ?? ""), node]));
  const nodes = children.map((child) => {
    const name = newName(child);
    const node = unused.get(name) ?? create(child);
    unused.delete(name);
    if (typeof child !== "string") updateElement(/** @type {HTMLElement} */ (node), child);
    else if (node.nodeValue !== child) node.nodeValue = child;
    return node;
  });
  for (const node of unused.values()) node.remove();
  // Moving a node would clear the selection in it, so its siblings move around it instead.
  const selected = getSelection()?.anchorNode ?? null;
  let next = parent.firstChild;
  for (const node of nodes) {
    const stays = node === next || (node.parentNode === parent && node.contains(selected));
    if (stays) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** @param {View | string} child */
function create(child) {
  if (typeof child === "string") return document.createTextNode(child);
  return child.tag === "svg" || child.tag === "path"
    ? document.createElementNS("http://www.w3.org/2000/svg", child.tag)
    : document.createElement(child.tag);
}

/**
 * @param {HTMLElement} element
 * @param {View} view
 */
function updateElement(element, view) {
  const old = views.get(element)?.props ?? {};
  for (const name of Object.keys({ ...old, ...view.props })) {
    const value = view.props[name];
    if (name === "key" || value === old[name]) continue;
    if (typeof value === "function") element.onclick = value;
    else if (name.startsWith("--")) element.style.setProperty(name, String(value ?? ""));
    else if (value === undefined) element.removeAttribute(name);
    else element.setAttribute(name, String(value));
  }
  views.set(element, view);
  updateChildren(element, view.children);
}

/**
 * An element of index.html.
 * @template {HTMLElement} T
 * @param {string} id
 * @param {new () => T} type
 * @returns {T}
 */
export function byId(id, type) {
  const element = document.getElementById(id);
  if (!(element instanceof type)) throw new Error(`index.html has no ${type.name} #${id}`);
  return element;
}
