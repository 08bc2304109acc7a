// The table browser. It reads only when the address changes or the user searches, because the
// replica logs each access.

/** @import { Row, RowPage, Table } from './types.d.ts' */
/** @import { Child } from './dom.js' */
/** @import { Route } from './route.js' */
import { byId, el, muted, patch, table } from './dom.js';
import { clockTime, errorText, number, size } from './format.js';
import { keyView } from './key.js';
import { currentRoute, link } from './route.js';

const readTimeout = 30_000; // ms

const keyInput = /** @type {HTMLInputElement} */ (byId('key'));

/** @type {Route | undefined} the route of the latest call of loadTables */
let shown;
/** @type {string | null} where the next page starts */
let nextPosition = null;
/** Whether a page has been requested with Next page, and has yet to arrive. */
let isTurning = false;
/** The presses of Next page meanwhile. */
let queuedTurns = 0;
/** Aborts the reads for that route, so that a late answer never appears under another heading. */
let reads = new AbortController();

/**
 * read fetches tables.json, and shows the result or the error in target.
 * @template T
 * @param {HTMLElement} target
 * @param {Record<string, string>} query
 * @param {(result: T) => Child} view
 * @returns {Promise<void>}
 */
async function read(target, query, view) {
  const { signal } = reads;
  target.ariaBusy = 'true';
  try {
    const response = await fetch(`tables.json?${new URLSearchParams(query)}`,
      { signal: AbortSignal.any([signal, AbortSignal.timeout(readTimeout)]) });
    if (!response.ok) throw new Error(await response.text());
    const result = await response.json();
    signal.throwIfAborted();
    patch(target, view(result));
  } catch (error) {
    if (signal.aborted) return;
    patch(target, el('p', { class: 'notice problem', role: 'alert' }, errorText(error).trim()));
  }
  target.ariaBusy = 'false';
}

/**
 * @param {Route} route
 * @param {Table[]} tables
 * @returns {Child}
 */
function tablesView({ group, table: selected }, tables) {
  const rows = tables.map((t) => [
    [el('a', { href: link({ group, table: t.table }), 'aria-current': t.table === selected }, t.table),
      el('small', {}, t.type)],
    number(t.rows), size(t.bytes),
  ]);
  return [
    el('header', {}, el('h2', {}, 'Tables'), muted(`read at ${clockTime(Date.now())}`)),
    rows.length > 0 ? table(['Table', 'Rows', 'Size'], rows) : muted('No tables.'),
  ];
}

/** @type {(label: string, at: string | undefined) => Child} */
const timeLine = (label, at) =>
  at && el('p', {}, muted(`${label} `), el('time', { datetime: at, title: at }, clockTime(at)));

/**
 * @param {Row} row
 * @returns {Child[]} the cells
 */
function rowCells({ shownKey, value, error, valueBase64, holds, dueAt, deadSince, postedAt }) {
  const key = shownKey && keyView(shownKey);
  if (error) return [key, [muted(error), el('pre', {}, valueBase64)]];

  const line = JSON.stringify(value, null, 1).replace(/\n */g, ' ');
  return [key, el('div', {},
    timeLine('Due at', dueAt), timeLine('A dead letter since', deadSince), timeLine('Posted at', postedAt),
    holds?.map((held) => el('p', {}, muted('Holds '), held ? keyView(held) : 'all keys')),
    el('pre', {}, line.length <= 120 ? line : JSON.stringify(value, null, 2)))];
}

/**
 * @param {Route} route
 * @param {RowPage} page
 * @returns {Child}
 */
function rowsView(route, page) {
  const elsewhere = page.Elsewhere && el('p', {}, 'This key may belong to another shard. Search in',
    page.Elsewhere.map((group) => [' ', el('a', { href: link({ ...route, group, after: [] }) }, group)]));
  if (page.Rows) {
    const order = !route.key && muted('The rows are sorted by a hash of their first name, and then by key.');
    return [table(['Key', 'Value'], page.Rows.map(rowCells)), elsewhere, order];
  }

  const hint = route.key && ' Type whole names, from the first, as in: BTC/USD / orders / #7';
  return [elsewhere, muted(['No rows in this group.', hint])];
}

/**
 * showPaging uses aria-disabled, because a disabled button would lose the keyboard's focus.
 * @param {Route} route
 * @param {string | null} next
 * @returns {void}
 */
function showPaging(route, next) {
  nextPosition = next;
  for (const id of ['previous', 'previous-below']) byId(id).ariaDisabled = String(route.after.length === 0);
  for (const id of ['next', 'next-below']) byId(id).ariaDisabled = String(!next);
}

/**
 * turnPage opens the next page, if there is one. A press during the read of a page applies after it.
 * @returns {void}
 */
function turnPage() {
  if (isTurning) {
    queuedTurns++;
  } else if (shown && nextPosition) {
    isTurning = true;
    navigate({ after: [...shown.after, nextPosition] });
  }
}

/** @returns {void} */
function turnBack() {
  const { after } = currentRoute(); // shown follows the address only with a delay
  if (after.length > 0) navigate({ after: after.slice(0, -1) });
}

/**
 * turnFromBelow handles a button below the rows, and leads the reader to the top of the new page.
 * @param {Event} press
 * @param {() => void} turn
 * @returns {void}
 */
function turnFromBelow({ target }, turn) {
  if (target instanceof Element && target.ariaDisabled === 'true') return;
  byId('table-name').focus();
  turn();
}

/**
 * endTurn applies the presses of Next page that have waited for a read, unless that is superseded.
 * @param {AbortSignal} signal of that read
 * @returns {void}
 */
function endTurn(signal) {
  if (signal.aborted) return;
  const turns = nextPosition ? queuedTurns : 0;
  isTurning = false;
  queuedTurns = Math.max(turns - 1, 0);
  if (turns > 0) turnPage();
}

/**
 * loadTables shows the tables and the rows that route selects, or hides the browser.
 * @param {Route} route
 * @returns {void}
 */
export function loadTables(route) {
  const { group, table: name, key, after } = route;
  const isOtherGroup = group !== shown?.group || shown.table === null;
  const isOtherTable = isOtherGroup || name !== shown?.table;
  const isNextPage = !isOtherTable && key === shown?.key && after.length === shown.after.length + 1;
  if (!isNextPage) {
    isTurning = false;
    queuedTurns = 0;
  }
  shown = route;
  reads.abort();
  reads = new AbortController();

  // Remove the previous rows first. They would otherwise stand under the new heading for as long as
  // the read takes.
  if (isOtherGroup) patch(byId('tables'), muted('Reading…'));
  patch(byId('rows'), muted('Reading…'));
  patch(byId('read-at'));
  patch(byId('table-name'), name);
  keyInput.value = key;
  showPaging(route, null);
  byId('pages-below').hidden = true;
  byId('browser').hidden = name === null;
  byId('table').hidden = !name;
  if (name === null) return;

  void read(byId('tables'), { group }, (/** @type {Table[]} */ tables) => tablesView(route, tables));
  if (!name) return;

  // This also scrolls to the table, and a narrow screen hides the link that had the focus.
  if (isOtherTable) byId('table-name').focus();
  const { signal } = reads;
  void read(byId('rows'), { group, table: name, key, after: after.at(-1) ?? '' }, (/** @type {RowPage} */ page) => {
    showPaging(route, page.Next);
    byId('pages-below').hidden = !page.Next && after.length === 0;
    patch(byId('read-at'), `page ${number(after.length + 1)}, read at ${clockTime(Date.now())}`);
    return rowsView(route, page);
  }).then(() => endTurn(signal));
}

/**
 * navigate reads again if the address stays the same.
 * @param {Partial<Route>} change
 * @returns {void}
 */
function navigate(change) {
  const current = currentRoute();
  const target = link({ ...current, ...change });
  if (target === link(current)) loadTables(current);
  else location.hash = target;
}

byId('search').addEventListener('submit', (event) => {
  event.preventDefault();
  navigate({ key: keyInput.value, after: [] });
});
byId('previous').addEventListener('click', turnBack);
byId('next').addEventListener('click', turnPage);
byId('previous-below').addEventListener('click', (event) => turnFromBelow(event, turnBack));
byId('next-below').addEventListener('click', (event) => turnFromBelow(event, turnPage));
