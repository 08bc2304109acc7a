// The status of one group. It shows figures, and judges none of them: understudyctl derives every
// notice, for this page and for its command status.

/** @import { Group, GroupEvent, Replica, Status, Task, User } from './types.d.ts' */
/** @import { Child } from './dom.js' */
/** @import { Series } from './rate.js' */
import { badge, card, el, muted, notice, table } from './dom.js';
import { clockTime, count, duration, number, size } from './format.js';
import { keyView } from './key.js';
import { rateCard } from './rate.js';

// Without an answer, an empty card must not claim that nothing has happened.
const noPrimary = 'The primary does not respond.';
const noReplica = 'No replica responds.';

/** @type {(group: Group) => Status | null | undefined} */
const primaryOf = (group) => group.Replicas?.find((r) => r.Name === group.Primary)?.Status;

/** @type {(group: Group) => boolean} */
export const hasAnswer = (group) => group.Replicas?.some((r) => r.Status) ?? false;

/** @type {(group: Group) => import('./types.d.ts').Notice[]} */
export const urgentNotices = (group) => group.Notices?.filter((n) => n.Severity !== 'note') ?? [];

/**
 * facts returns the line beside the group's name.
 * @param {Group} group
 * @returns {string}
 */
export function facts(group) {
  if (!group.ID) return '';
  const { Shard: shard } = group;
  return [
    shard && count(shard.Owned, 'slot', 'slots'),
    shard?.Ceded && `${number(shard.Ceded)} leaving`,
    shard?.Receiving && `${number(shard.Receiving)} arriving`,
    hasAnswer(group) && `${group.Available} of ${group.Expected} in-sync`,
    group.Level, `epoch ${group.Epoch}`, group.ID,
  ].filter(Boolean).join(' · ');
}

/**
 * @param {Replica} replica
 * @returns {Child[]}
 */
function replicaRow(replica) {
  const name = [el('strong', {}, replica.Name), ' ', muted(replica.Version && `version ${replica.Version}`)];
  const status = replica.Status;
  if (!status) return [name, badge(replica.Registered ? 'unreachable' : 'missing')];

  const phase = (status.Restart ?? status.Transfer)?.Phase ?? (replica.Ready ? 'ready' : 'not ready');
  const { Limit: limit, ...uses } = status.Memory;
  const used = Object.values(uses).reduce((sum, n) => sum + n);
  return [
    name, badge(status.Role), [phase, status.Passive && ', passive'], replica.Addr, number(status.Executed),
    [number(replica.Behind), status.Lag > 0 && muted(` ${duration(status.Lag)}`)],
    [size(used), muted(` ${number((100 * used) / limit)}%`)], number(status.Sessions),
    [size(status.State.Bytes), muted(` of ${size(status.State.Quota)}`)],
  ];
}

/**
 * @param {Task} task
 * @returns {Child[]}
 */
function taskRow(task) {
  const { LastError: error, LastErrorKey: key, LastErrorAt: at } = task;
  return [
    el('strong', {}, task.Name), ...[task.Running, task.Waiting, task.Retrying, task.Dead].map(number),
    duration(task.Lag), error && [error, el('small', {}, key && keyView(key), at && ` at ${clockTime(at)}`)],
  ];
}

/** @type {(group: Group) => Child} */
const tasksCard = (group) => group.Tasks && card('Tasks',
  table(['Task', 'Running', 'Waiting', 'Retrying', 'Dead', 'Late by', 'Last error'], group.Tasks.map(taskRow)));

/**
 * @param {Group} group
 * @returns {Child}
 */
function archiveCard(group) {
  const archive = primaryOf(group)?.Archive;
  return archive && card('Archive',
    table(['Timeline', 'Bases', 'Last uploaded entry', 'Age of the oldest waiting entry'],
      [[archive.Timeline || null, number(archive.Bases), number(archive.Uploaded), duration(archive.Lag)]]));
}

/**
 * @param {Group} group
 * @returns {Element}
 */
function blockedCard(group) {
  const rows = group.BlockedKeys?.map((k) =>
    [k.Key ? keyView(k.Key) : muted('all keys'), k.Holder, number(k.Waiters), duration(k.Waited),
      number(k.Shed)]);
  return card('Blocked keys', rows
    ? table(['Key', 'Held by', 'Waiting', 'Longest', 'Shed'], rows)
    : muted(primaryOf(group) ? 'No call is waiting for a key.' : noPrimary));
}

/**
 * @param {Group} group
 * @returns {Element}
 */
function rejectionsCard(group) {
  const rows = (group.Replicas ?? []).flatMap(({ Name, Status }) => {
    const counts = Status ? [Status.Rejections.Overload, Status.Rejections.Share, Status.Rejections.Quota] : [];
    return counts.some(Boolean) ? [[Name, ...counts.map(number)]] : [];
  });
  return card('Rejected calls', rows.length > 0
    ? table(['Replica', 'Overload', 'Share', 'Quota'], rows)
    : muted(hasAnswer(group) ? 'No call has been rejected to protect the group.' : noReplica));
}

/**
 * userName returns a user's principal or, if it has none, what its memory is charged to instead.
 * @param {User} user
 * @returns {Element}
 */
function userName({ Kind, Name }) {
  if (Kind === 'principal') return el('code', {}, Name);
  return muted(`no principal: ${Kind === 'host' ? 'sessions from' : Kind} ${Name}`);
}

/**
 * @param {Group} group
 * @returns {Element}
 */
function usersCard(group) {
  const primary = primaryOf(group);
  const rows = primary?.HeaviestUsers?.map((u) => [userName(u), size(u.Bytes)]);
  return card('Heaviest users', rows
    ? table(['Principal', 'Memory at the primary'], rows)
    : muted(primary ? 'No caller holds memory.' : noPrimary));
}

/** @type {(label: string, value: number, detail?: Child) => Element} */
const figure = (label, value, detail) =>
  el('div', {}, el('dt', {}, label), el('dd', {}, el('strong', {}, number(value)), el('small', {}, detail)));

/**
 * @param {Group} group
 * @returns {Element}
 */
function openWorkCard(group) {
  const primary = primaryOf(group);
  if (!primary) return card('Open work', muted(noPrimary));

  const { Open: open, Queued: queued } = primary.LiveReads;
  return card('Open work', el('dl', {},
    figure('Open streams', primary.Streams, open > 0 && `live reads: ${number(open)}, ${number(queued)} queued`),
    figure('Pending timers', primary.Timers.Pending),
    figure('One-way calls', primary.Outbox.Calls)));
}

/**
 * @param {GroupEvent} event
 * @returns {Element}
 */
function timelineItem(event) {
  const title = {
    creation: `${event.Replica} created the group`,
    failover: `${event.Replica} took over from ${event.From}`,
    handover: `${event.From} handed over to ${event.Replica}`,
    restart: `The group restarted, with ${event.Replica} as its primary`,
    reattach: `An operator re-attached the group, with ${event.Replica} as its primary`,
    join: `${event.Replica} joined`,
    eviction: `${event.Replica} was evicted`,
    departure: `${event.Replica} was shut down`,
  }[event.Kind] ?? `${event.Kind}: ${event.Replica}`;
  const detail = [event.Duration > 0 && duration(event.Duration), event.Reason].filter(Boolean).join(' · ');
  return el('li', { class: event.Kind },
    el('div', {}, title, el('small', {}, detail)), el('time', { datetime: event.At }, clockTime(event.At)));
}

/** @type {(group: Group) => Element} */
const timelineCard = (group) => card('Timeline', hasAnswer(group)
  ? el('ol', { class: 'timeline' }, group.Events?.map(timelineItem).reverse())
  : muted(noReplica));

/**
 * statusView returns the notices and the cards of a group. The parts that come and go have their own
 * containers, so that patch keeps the others in place.
 * @param {Group} group
 * @param {Series} series
 * @returns {Child}
 */
export function statusView(group, series) {
  if (!group.Replicas) return el('div', { class: 'stack' }, group.Notices?.map(notice));

  // Notes change with every update, so they come last, where they move nothing else.
  const notes = group.Notices?.filter((n) => n.Severity === 'note') ?? [];
  return [
    el('div', { class: 'stack notices' }, urgentNotices(group).map(notice)),
    card('Replicas', table(['Name', 'Role', 'State', 'Address', 'Executed', 'Lag', 'Memory', 'Sessions', 'Data'],
      group.Replicas.map(replicaRow))),
    el('div', { class: 'stack' }, tasksCard(group), archiveCard(group)),
    el('div', { class: 'columns' },
      el('div', { class: 'stack' }, rateCard(group, series), blockedCard(group), usersCard(group),
        rejectionsCard(group)),
      el('div', { class: 'stack' }, openWorkCard(group), timelineCard(group))),
    notes.length > 0 && card('Notes', notes.map(notice)),
  ];
}
