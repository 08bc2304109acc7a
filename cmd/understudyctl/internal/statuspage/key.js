// Shows a key: each name as its owner typed it, and a button that copies the form for a command.

/** @import { Key, KeyPart } from './types.d.ts' */
import { byId, el, patch } from './dom.js';

const confirmationTime = 5000; // ms

const titles = { name: 'A name', integer: 'An integer', path: 'A stored path' };

/** The timer that hides the confirmation. */
let hideTimer = 0;

/**
 * partView uses bdi, so that a name in a right-to-left script cannot reorder its neighbours.
 * @param {KeyPart} part
 * @returns {Element}
 */
function partView({ Kind, Text, IsEscaped }) {
  const title = IsEscaped ? `${titles[Kind]} with unprintable characters, which are escaped` : titles[Kind];
  return el('bdi', { class: IsEscaped ? 'escaped' : Kind, title }, Text);
}

/**
 * keyView shows every key on the page.
 * @param {Key} key
 * @returns {Element}
 */
export function keyView({ Parts, Argument }) {
  const parts = Parts.map((part, i) => [i > 0 && el('span', { class: 'separator' }, ' / '), partView(part)]);
  const label = `Copy for a command: ${Argument}`;
  return el('span', { class: 'key' }, el('code', {}, ...parts),
    el('button', { type: 'button', 'data-copy': Argument, title: label, 'aria-label': label }));
}

/**
 * copy puts text on the clipboard. A page has none if it comes from another host without TLS, so it
 * then selects the text for the user to copy.
 * @param {string} text
 * @returns {Promise<void>}
 */
async function copy(text) {
  const confirmation = byId('copied');
  clearTimeout(hideTimer);
  try {
    await navigator.clipboard.writeText(text);
    patch(confirmation, 'Copied ', el('code', {}, text));
    hideTimer = setTimeout(() => patch(confirmation), confirmationTime);
  } catch {
    patch(confirmation, 'Copy this: ', el('code', {}, text));
    getSelection()?.selectAllChildren(confirmation.children[0] ?? confirmation);
  }
}

// patch reuses a button for another key, so a listener of its own would copy the former one.
document.addEventListener('click', ({ target }) => {
  if (!(target instanceof HTMLElement)) return;
  if (target.dataset.copy) void copy(target.dataset.copy);
  else if (!target.closest('#copied')) patch(byId('copied'));
});
