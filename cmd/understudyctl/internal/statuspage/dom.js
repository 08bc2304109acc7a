// Names, keys and reasons are untrusted. They enter the document only as text nodes and attribute
// values, and the content security policy rejects any use of innerHTML.

/** @typedef {Node | string | false | 0 | null | undefined} Leaf */
/** @typedef {Leaf | (Leaf | Leaf[])[]} Child */

const svgTags = new Set(['svg', 'polyline', 'polygon', 'line']);

/**
 * byId returns an element of index.html.
 * @param {string} id
 * @returns {HTMLElement}
 */
export function byId(id) {
  const element = document.getElementById(id);
  if (!element) throw new Error(`the page has no element ${id}`);
  return element;
}

/**
 * toNodes skips falsy children, so numbers must be formatted first.
 * @param {Child[]} children
 * @returns {Node[]}
 */
function toNodes(children) {
  return children.flat(2).flatMap((child) => (typeof child === 'string' ? child && new Text(child) : child) || []);
}

/**
 * el creates an element.
 * @param {string} tag
 * @param {Record<string, string | number | boolean>} attributes
 * @param {...Child} children
 * @returns {Element}
 */
export function el(tag, attributes, ...children) {
  const node = svgTags.has(tag)
    ? document.createElementNS('http://www.w3.org/2000/svg', tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, String(value));
  node.append(...toNodes(children));
  return node;
}

/**
 * patch gives parent the children, and reuses its elements. That preserves focus, selection and
 * scrolling.
 * @param {Element} parent
 * @param {...Child} children
 * @returns {void}
 */
export function patch(parent, ...children) {
  const nodes = toNodes(children);
  for (const [i, next] of nodes.entries()) {
    const old = parent.childNodes[i];
    if (!old) {
      parent.append(next);
    } else if (old instanceof Element && next instanceof Element && old.tagName === next.tagName) {
      copyAttributes(old, next);
      patch(old, [...next.childNodes]);
    } else if (!old.isEqualNode(next)) {
      old.replaceWith(next);
    }
  }
  while (parent.childNodes.length > nodes.length) parent.lastChild?.remove();
}

/**
 * @param {Element} to
 * @param {Element} from
 * @returns {void}
 */
function copyAttributes(to, from) {
  for (const name of to.getAttributeNames()) {
    if (!from.hasAttribute(name)) to.removeAttribute(name);
  }
  for (const { name, value } of from.attributes) {
    if (to.getAttribute(name) !== value) to.setAttribute(name, value);
  }
}

/** @type {(name: string) => Element} */
export const badge = (name) => el('span', { class: `badge ${name.replaceAll(' ', '_')}` }, name.replace('_', ' '));

/** @type {(text: Child) => Element} */
export const muted = (text) => el('span', { class: 'muted' }, text);

/** @type {(title: string, ...body: Child[]) => Element} */
export const card = (title, ...body) =>
  el('section', { class: 'card', 'aria-label': title }, el('h2', {}, title), ...body);

/** @type {(notice: import('./types.d.ts').Notice) => Element} */
export const notice = ({ Severity, Text }) => el('p', { class: `notice ${Severity}` }, Text);

/**
 * table shows a dash for each missing cell. A narrow screen shows the labels in place of the head.
 * @param {string[]} headings
 * @param {Child[][]} rows
 * @returns {Element}
 */
export function table(headings, rows) {
  /** @type {(row: Child[]) => Element[]} */
  const cells = (row) => headings.map((label, i) => el('td', { 'data-label': label }, row[i] ?? muted('–')));
  return el('table', {},
    el('thead', {}, el('tr', {}, headings.map((h) => el('th', { scope: 'col' }, h)))),
    el('tbody', {}, rows.map((row) => el('tr', {}, cells(row)))));
}
