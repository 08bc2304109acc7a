// The chart of a group's call rate. The page computes it from the counters in successive statuses.

/** @import { Group } from './types.d.ts' */
import { card, el, muted } from './dom.js';
import { clockTime, number } from './format.js';

/**
 * @typedef {object} Series
 * @property {string} id of the group
 * @property {number} at the time of the last sample, in ms
 * @property {Map<string, number>} calls the counter of each replica at that time
 * @property {{ at: number, rate: number }[]} points
 */

const chartWindow = 300_000; // ms

/**
 * rateText keeps a decimal of a rate below 1, which would otherwise read 0 beside a visible spike.
 * @type {(rate: number) => string}
 */
const rateText = (rate) => (rate > 0 && rate < 1 ? Math.max(rate, 0.1).toFixed(1) : number(rate));

/**
 * extendSeries adds a sample. Counters belong to one process, so it compares the current primary
 * with that replica's own previous sample.
 * @param {Series | undefined} series
 * @param {Group} group
 * @returns {Series}
 */
export function extendSeries(series, group) {
  const at = Date.parse(group.At);
  const isReplaced = group.ID !== '' && series?.id !== group.ID; // another group now has the name
  const previous = isReplaced ? undefined : series;
  if (previous?.at === at) return previous;

  /** @type {Map<string, number>} */
  const calls = new Map();
  for (const { Name, Status } of group.Replicas ?? []) {
    if (Status) calls.set(Name, Status.Turns + Status.Reads);
  }

  const points = previous?.points.filter((p) => at - p.at < chartWindow) ?? [];
  const counted = (calls.get(group.Primary) ?? NaN) - (previous?.calls.get(group.Primary) ?? NaN);
  const added = group.Health === 'unavailable' ? 0 : counted;
  if (previous && added >= 0) points.push({ at, rate: (added * 1000) / (at - previous.at) });
  return { id: previous?.id ?? group.ID, at, calls, points };
}

/**
 * @param {Group} group
 * @param {Series} series
 * @returns {Element}
 */
export function rateCard(group, { at, points }) {
  const first = points.at(0);
  const last = points.at(-1);
  if (!first || !last || first === last) return card('Call rate', muted('Waiting for samples from the primary.'));

  /** @type {(time: number) => number} */
  const x = (time) => (100 * (time - first.at)) / (at - first.at);
  const peak = Math.max(...points.map((p) => p.rate));
  const line = points.map((p) => `${x(p.at)},${99 - (88 * p.rate) / Math.max(peak, 1)}`).join(' ');
  const markers = group.Events?.filter((e) => e.From).map((e) => {
    const position = x(Date.parse(e.At));
    return el('line', { class: e.Kind, x1: position, x2: position, y1: 0, y2: 100 });
  });
  return card('Call rate',
    el('header', {}, el('strong', { class: 'rate' }, last.at === at ? rateText(last.rate) : '–'), muted('per second'),
      muted(`peak ${rateText(peak)}`)),
    el('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none', role: 'img', 'aria-label': 'Calls per second' },
      el('polygon', { points: `0,100 ${line} ${x(last.at)},100` }), el('polyline', { points: line }), markers),
    el('header', {}, muted(clockTime(first.at)), muted(clockTime(at))));
}
