// Polls status.json, and shows the list of groups and the one that the address selects.

/** @import { Group, Overview } from './types.d.ts' */
/** @import { Child } from './dom.js' */
/** @import { Route } from './route.js' */
/** @import { Series } from './rate.js' */
import { badge, byId, el, muted, notice, patch } from './dom.js';
import { errorText, number } from './format.js';
import { extendSeries } from './rate.js';
import { currentRoute, link } from './route.js';
import { facts, hasAnswer, statusView, urgentNotices } from './status.js';
import { loadTables } from './tables.js';

const pollInterval = 1000; // ms
const pollTimeout = 10_000; // ms
// Older data is out of date. The timers of a hidden tab can fire a second late, which makes 5 s.
const maxAge = 4000; // ms
const outOfDate = 'out of date';

/** @type {Overview} */
let overview = { Notices: null, Groups: null };
/** When the request for overview began. Its answer may have been delayed at any later point. */
let requestedAt = performance.now();
/** Why the latest request has failed, or empty. */
let failure = '';
/** @type {Map<string, Series>} by the name of the group */
let rates = new Map();
/** The timer of the next call of render. */
let renderTimer = 0;

/**
 * ageOf returns the age in ms of a group's data or, without a group, of the latest answer.
 * @type {(group?: Group) => number}
 */
const ageOf = (group) => performance.now() - requestedAt + (group?.Age ?? 0) / 1e6;

/** @type {(group?: Group) => boolean} */
const isStale = (group) => failure !== '' || ageOf(group) >= maxAge;

/**
 * healthOf is the only reader of a group's health, so that old data never says "healthy".
 * @type {(group: Group) => string}
 */
const healthOf = (group) => (isStale(group) ? outOfDate : group.Health);

/**
 * @param {Group} group
 * @returns {Child}
 */
function noticeCount(group) {
  const n = urgentNotices(group).length;
  return n > 0 && el('span', { class: 'badge warning', title: 'Notices that need attention' }, `! ${n}`);
}

/**
 * summary returns the text beside a group's name in the list.
 * @param {Group} group
 * @returns {string}
 */
function summary(group) {
  if (healthOf(group) === 'unavailable') return 'unavailable';
  return hasAnswer(group) && !isStale(group) ? `${group.Available}/${group.Expected}` : '?';
}

/**
 * @param {Route} route
 * @returns {void}
 */
function renderGroups(route) {
  const list = byId('groups');
  const focused = list.querySelector(':focus')?.getAttribute('href');
  patch(list, overview.Groups?.filter((g) => g.Listed).map((g) => {
    const href = link({ group: g.Group });
    const health = healthOf(g);
    return el('a', { href, class: health.replaceAll(' ', '_'), title: health, 'aria-current': g.Group === route.group },
      g.Group, health !== 'unavailable' && noticeCount(g), el('small', {}, summary(g)));
  }));

  // A new group shifts the others, and Enter must still open the one that had the focus.
  const moved = [...list.querySelectorAll('a')].find((a) => a.getAttribute('href') === focused);
  moved?.focus({ preventScroll: true });
}

/**
 * @param {Group | undefined} group
 * @returns {void}
 */
function renderFreshness(group) {
  const isSilent = ageOf() >= maxAge;
  let state = overview.Notices || overview.Groups ? 'live' : 'connecting';
  let cause = 'Its replicas or the store are slow to answer.';
  if (failure) {
    state = 'disconnected';
    cause = `understudyctl cannot be reached (${failure}). Is it still running?`;
  } else if (isSilent) {
    state = outOfDate;
    cause = 'understudyctl does not answer. Is it still running?';
  } else if (isStale(group)) {
    state = outOfDate;
  }

  byId('connection').className = badge(state).className;
  patch(byId('connection'), state);
  // A screen reader would repeat the alert whenever the age changes.
  const age = el('span', { 'aria-hidden': true }, ` The data is ${number(ageOf(group) / 1000)} s old.`);
  patch(byId('error'), isStale(group) && [`This page is out of date. ${cause}`, age]);
  byId('error').hidden = !isStale(group);
  byId('group').classList.toggle('stale', isStale(group));
  byId('store').classList.toggle('stale', isStale());
}

/**
 * @param {Route} route
 * @param {Group | undefined} group undefined until understudyctl has answered for the route
 * @returns {void}
 */
function renderSelected(route, group) {
  const title = group ? `${route.group}: ${healthOf(group)}` : route.group;
  document.title = title ? `${title} · Understudy` : 'Understudy';
  patch(byId('heading'), route.group && [
    el('h1', {}, route.group), group && badge(healthOf(group)), group?.Development && badge('development'),
    muted(group && !isStale(group) && facts(group)),
  ]);

  const showsStatus = route.table === null;
  patch(byId('views'), route.group && [
    el('a', { href: link({ group: route.group }), 'aria-current': showsStatus },
      'Status', !showsStatus && group && noticeCount(group)),
    el('a', { href: link({ group: route.group, table: '' }), 'aria-current': !showsStatus }, 'Tables'),
  ]);
  const series = rates.get(route.group);
  patch(byId('group'), showsStatus && group && series && statusView(group, series));
}

/** @type {(name: string) => Group | undefined} */
const findGroup = (name) => overview.Groups?.find((g) => g.Group === name);

/** @returns {void} */
function render() {
  // Render again when the next group gets too old, even if no answer ever arrives.
  const lifetimes = [undefined, ...(overview.Groups ?? [])].map((g) => maxAge - ageOf(g)).filter((ms) => ms > 0);
  clearTimeout(renderTimer);
  renderTimer = setTimeout(render, Math.ceil(Math.min(pollInterval, ...lifetimes)));

  const route = currentRoute();
  const group = findGroup(route.group);
  renderGroups(route);
  renderFreshness(group);
  patch(byId('store'), overview.Notices?.map(notice));
  renderSelected(route, group);
}

/**
 * @param {Overview} next
 * @returns {void}
 */
function accept(next) {
  const route = currentRoute();
  const previousID = rates.get(route.group)?.id;
  overview = next;
  rates = new Map(next.Groups?.map((g) => [g.Group, extendSeries(rates.get(g.Group), g)]));

  // The rows on the screen belong to a group that has since been replaced.
  if (previousID && previousID !== rates.get(route.group)?.id) loadTables(route);

  // Put the choice into the address, so that a new group cannot take the place of this one.
  const first = next.Groups?.find((g) => g.Listed);
  if (!route.group && first) history.replaceState(null, '', link({ group: first.Group }));
}

/** @returns {Promise<void>} */
async function poll() {
  const began = performance.now();
  try {
    const query = new URLSearchParams({ group: currentRoute().group });
    const response = await fetch(`status.json?${query}`, { signal: AbortSignal.timeout(pollTimeout) });
    if (!response.ok) throw new Error(`HTTP ${response.status}`);
    accept(await response.json());
    requestedAt = began;
    failure = '';
  } catch (error) {
    failure = errorText(error);
  }
  setTimeout(poll, began + pollInterval - performance.now());
  render();
}

/** @returns {void} */
function followRoute() {
  render();
  loadTables(currentRoute());
}

byId('all-groups').addEventListener('click', () => {
  const button = byId('all-groups');
  button.ariaExpanded = String(button.ariaExpanded !== 'true');
  patch(button, button.ariaExpanded === 'true' ? 'Fewer groups' : 'All groups');
});
addEventListener('hashchange', followRoute);
document.addEventListener('visibilitychange', render); // the browser may have suspended the timers
followRoute();
void poll();
