// Names, keys and reasons are untrusted. They enter the document only as text nodes and attribute
// values, and the content security policy rejects any use of innerHTML.

const pollInterval = 1000; // ms
const chartWindow = 300_000; // ms
const svgTags = new Set(['svg', 'polyline', 'polygon', 'line']);

let overview = { Groups: [] };
let rates = new Map(); // by group name: { at, calls, points }

const $ = (selector) => document.querySelector(selector);
const number = (n) => Math.round(n).toLocaleString();
const size = (n) => (n < 2 ** 20 ? `${number(n / 1024)} KiB` : `${(n / 2 ** 20).toFixed(1)} MiB`);
const duration = (ns) => (ns < 1e9 ? `${number(ns / 1e6)} ms` : `${(ns / 1e9).toFixed(1)} s`);
const badge = (name) => el('span', { class: `badge ${name}` }, name.replace('_', ' '));
const muted = (text) => el('span', { class: 'muted' }, text);
const card = (title, ...body) => el('section', { class: 'card', 'aria-label': title }, el('h2', {}, title), body);
const link = (group) => `#${encodeURIComponent(group.Group)}`;
const primaryOf = (group) => group.Replicas?.find((r) => r.Name === group.Primary)?.Status;

function clockTime(at) {
  const date = new Date(at);
  return date.toDateString() === new Date().toDateString() ? date.toLocaleTimeString() : date.toLocaleString();
}

// el creates an element. It skips falsy children, so numbers must be formatted first.
function el(tag, attributes, ...children) {
  const node = svgTags.has(tag)
    ? document.createElementNS('http://www.w3.org/2000/svg', tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children.flat(Infinity).filter(Boolean));
  return node;
}

// patch replaces only the descendants that differ, which preserves focus, selection and scrolling.
function patch(parent, children) {
  children.forEach((next, i) => {
    const old = parent.childNodes[i];
    if (!old) parent.append(next);
    else if (old.cloneNode().isEqualNode(next.cloneNode())) patch(old, [...next.childNodes]);
    else old.replaceWith(next);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

function table(headings, rows) {
  return el('table', {},
    el('thead', {}, el('tr', {}, headings.map((h) => el('th', { scope: 'col' }, h)))),
    el('tbody', {}, rows.map((row) => el('tr', {}, headings.map((_, i) => el('td', {}, row[i] ?? muted('–')))))));
}

// sampleRate extends a group's series. Counters belong to one process, so it compares the current
// primary with that replica's own previous sample.
function sampleRate(group, at) {
  const previous = rates.get(group.Group);
  if (previous?.at === at) return previous;
  const calls = new Map(group.Replicas?.map((r) => [r.Name, r.Status?.Turns + r.Status?.Reads]));
  const points = previous?.points.filter((p) => at - p.at < chartWindow) ?? [];
  const added = group.Health === 'unavailable' ? 0 : calls.get(group.Primary) - previous?.calls.get(group.Primary);
  if (previous && added >= 0) points.push({ at, rate: (added * 1000) / (at - previous.at) });
  return { at, calls, points };
}

function rateCard(group) {
  const { at, points } = rates.get(group.Group);
  if (points.length < 2) return card('Call rate', muted('Waiting for samples from the primary.'));
  const [first, last] = [points[0], points.at(-1)];
  const peak = Math.max(...points.map((p) => p.rate));
  const x = (time) => (100 * (time - first.at)) / (at - first.at);
  const line = points.map((p) => `${x(p.at)},${99 - (88 * p.rate) / (peak || 1)}`).join(' ');
  const markers = group.Events?.filter((e) => e.From).map((e) => {
    const position = x(Date.parse(e.At));
    return el('line', { class: e.Kind, x1: position, x2: position, y1: 0, y2: 100 });
  });
  return card('Call rate',
    el('header', {}, el('strong', { class: 'rate' }, last.at === at ? number(last.rate) : '–'), muted('per second'),
      muted(`peak ${number(peak)}`)),
    el('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none', role: 'img', 'aria-label': 'Calls per second' },
      el('polygon', { points: `0,100 ${line} ${x(last.at)},100` }), el('polyline', { points: line }), markers),
    el('header', {}, muted(clockTime(first.at)), muted(clockTime(at))));
}

function restartState(restart) {
  if (restart.Phase === 'reading') return 'reading its journal';
  if (restart.Phase === 'restoring') {
    return `restoring: ${size(restart.RestoredBytes)} of ${size(restart.CheckpointBytes)}`;
  }
  return `${restart.Phase}: ${number(restart.Replayed)} of ${number(restart.Entries)} entries replayed`;
}

function replicaState(replica) {
  const { Restart: restart, Transfer: transfer, Ineligible, Passive } = replica.Status;
  if (restart) return restartState(restart);
  if (transfer) {
    return `${transfer.Phase}: ${size(transfer.CheckpointBytes)}, ${number(transfer.Backlog)} entries left`;
  }
  return [replica.Ready ? 'ready' : 'not ready', Passive && 'passive', Ineligible].filter(Boolean).join(', ');
}

function replicaRow(replica) {
  const name = [el('strong', {}, replica.Name), ' ', muted(replica.Version && `version ${replica.Version}`)];
  const status = replica.Status;
  if (!status) return [name, badge(replica.Registered ? 'unreachable' : 'missing')];
  const { Limit: limit, ...uses } = status.Memory;
  const used = Object.values(uses).reduce((sum, n) => sum + n);
  return [name, badge(status.Role), replicaState(replica), replica.Addr, number(status.Executed),
    [number(replica.Behind), status.Lag && muted(` ${duration(status.Lag)}`)],
    [size(used), muted(` ${number((100 * used) / limit)}%`)], number(status.Sessions),
    [size(status.State.Bytes), muted(` of ${size(status.State.Quota)}`)]];
}

function blockedCard(group) {
  const primary = primaryOf(group);
  const rows = primary?.BlockedKeys?.map((k) =>
    [k.Key ? el('code', {}, k.Key) : muted('all keys'), k.Holder, number(k.Waiters), duration(k.Waited),
      number(k.Shed)]);
  return card('Blocked keys', rows
    ? table(['Key', 'Held by', 'Waiting', 'Longest', 'Shed'], rows)
    : muted(primary ? 'No call is waiting for a key.' : 'The primary does not respond.'));
}

function rejectionsCard(group) {
  const rows = group.Replicas?.filter((r) => Object.values(r.Status?.Rejections ?? {}).some(Boolean))
    .map(({ Name, Status: { Rejections: n } }) => [Name, number(n.Overload), number(n.Share), number(n.Quota)]);
  return card('Rejected calls', rows?.length
    ? table(['Replica', 'Overload', 'Share', 'Quota'], rows)
    : muted('No call has been rejected to protect the group.'));
}

// userName returns a user's principal or, if it has none, what its memory is charged to instead.
function userName({ Kind, Name }) {
  if (Kind === 'principal') return el('code', {}, Name);
  return muted(`no principal: ${Kind === 'host' ? 'sessions from' : Kind} ${Name}`);
}

function usersCard(group) {
  const rows = primaryOf(group)?.HeaviestUsers?.map((u) => [userName(u), size(u.Bytes)]);
  return card('Heaviest users', rows
    ? table(['Principal', 'Memory at the primary'], rows)
    : muted(primaryOf(group) ? 'No caller holds memory.' : 'The primary does not respond.'));
}

function timelineItem(event) {
  const title = {
    creation: `${event.Replica} created the group`,
    failover: `${event.Replica} took over from ${event.From}`,
    handover: `${event.From} handed over to ${event.Replica}`,
    join: `${event.Replica} joined`,
    eviction: `${event.Replica} was evicted`,
    departure: `${event.Replica} was shut down`,
  }[event.Kind] ?? `${event.Kind}: ${event.Replica}`;
  const detail = [event.From && duration(event.Duration), event.Reason].filter(Boolean).join(' · ');
  return el('li', { class: event.Kind },
    el('div', {}, title, el('small', {}, detail)), el('time', { datetime: event.At }, clockTime(event.At)));
}

function slotSummary({ Owned, Ceded, Receiving }) {
  return [`${number(Owned)} slots`, Ceded && `${number(Ceded)} leaving`,
    Receiving && `${number(Receiving)} arriving`].filter(Boolean).join(', ');
}

function migrationSummaries({ Replicas, Primary }) {
  const all = Replicas?.find((r) => r.Name === Primary)?.Status?.Migrations ?? [];
  return all.filter((m) => !m.Done)
    .map((m) => `migration ${m.Name}: ${m.Started ? `${number(m.Rows)} rows converted` : 'not started'}`);
}

// serviceProblems returns the service's work that stays undone, which does not affect the group's health.
function serviceProblems(group) {
  const { State: state, Timers: timers, Migrations: migrations } = primaryOf(group) ?? {};
  return [
    state?.Enforced && state.Bytes >= state.Quota && 'The state has reached its quota, so calls that grow it fail.',
    timers?.Failing && `Timers have been failing for minutes (${number(timers.Failing)} now).`,
    ...(migrations ?? []).map((m) => m.Started && m.Blocked && `Migration ${m.Name} is failing: ${m.Blocked}`),
  ].filter(Boolean);
}

function figure(label, value, detail) {
  return el('div', {}, el('dt', {}, label), el('dd', {}, el('strong', {}, number(value)), el('small', {}, detail)));
}

function openWorkCard(group) {
  const primary = primaryOf(group);
  if (!primary) return card('Open work', muted('The primary does not respond.'));
  const { Streams, LiveReads: reads, Timers: timers } = primary;
  return card('Open work', el('dl', {},
    figure('Open streams', Streams, reads.Open && `live reads: ${number(reads.Open)}, ${number(reads.Queued)} queued`),
    figure('Pending timers', timers.Pending, timers.Dead && `dead letters: ${number(timers.Dead)}`)));
}

// archiveProblems returns what a replica reports, in a group that has an archive.
function archiveProblems({ Name, Status: status }) {
  if (!status) return [];
  if (!status.Archive) return [`${Name} uploads nothing as the primary; set -archive there too`];
  const { Error: error, Gaps, LastGap, FailedAudits, LastFailedAudit } = status.Archive;
  return [
    error && `Error at ${Name}: ${error}`,
    Gaps && `Gaps found by ${Name}: ${Gaps}; the last: ${LastGap}`,
    FailedAudits && `Failed audits at ${Name}: ${FailedAudits}; the last: ${LastFailedAudit}`,
  ];
}

function archiveCard(group) {
  if (!group.Replicas?.some((r) => r.Status?.Archive)) return null;
  const archive = primaryOf(group)?.Archive;
  const problems = group.Replicas.flatMap(archiveProblems).filter(Boolean);
  return card('Archive',
    problems.length && el('div', { class: 'notice degraded' }, problems.map((p) => el('p', {}, p))),
    archive
      ? table(['Timeline', 'Bases', 'Last uploaded entry', 'Age of the oldest waiting entry'],
        [[archive.Timeline || null, number(archive.Bases), number(archive.Uploaded), duration(archive.Lag)]])
      : muted('The primary reports no uploads.'));
}

function groupView(group) {
  const facts = [`${group.Available} of ${group.Expected} in-sync`, group.Level, `epoch ${group.Epoch}`, group.ID];
  const risks = primaryOf(group)?.Risks;
  if (group.Shard) facts.unshift(slotSummary(group.Shard));
  facts.push(...migrationSummaries(group));
  return [
    el('header', {}, el('h1', {}, group.Group), badge(group.Health), group.Development && badge('development'),
      muted(group.ID && facts.join(' · '))),
    group.Problems && el('div', { class: `notice ${group.Health}` }, group.Problems.map((p) => el('p', {}, p))),
    ...serviceProblems(group).map((p) => el('div', { class: 'notice degraded' }, el('p', {}, p))),
    risks && el('div', { class: 'notice degraded risks' }, risks.map((r) => el('p', {}, `Risk: ${r}`))),
    card('Replicas', table(['Name', 'Role', 'State', 'Address', 'Executed', 'Lag', 'Memory', 'Sessions', 'Data'],
      group.Replicas?.map(replicaRow) ?? [])),
    archiveCard(group),
    el('div', { class: 'columns' },
      el('div', { class: 'stack' }, rateCard(group), blockedCard(group), usersCard(group), rejectionsCard(group)),
      el('div', { class: 'stack' }, openWorkCard(group),
        card('Timeline', el('ol', { class: 'timeline' }, group.Events?.map(timelineItem).reverse())))),
  ].filter(Boolean);
}

// The table browser reads only when asked, because the replica logs each access.
let browser = {}; // { group, table, key, tables, next, request }

// browse fetches tables.json, and passes the result to show unless a later request has begun.
async function browse(query, show) {
  const request = (browser.request = new URLSearchParams({ group: browser.group, ...query }));
  let result, problem = '';
  try {
    const response = await fetch(`tables.json?${request}`, { signal: AbortSignal.timeout(30_000) });
    if (!response.ok) throw new Error(await response.text());
    result = await response.json();
  } catch (error) {
    problem = error.message;
  }
  if (browser.request !== request) return;
  $('#browser-error').replaceChildren(problem);
  $('#browser-error').hidden = !problem;
  if (!problem) show(result);
}

function showTables() {
  const rows = browser.tables.map((t) => {
    const button = el('button', { type: 'button', 'aria-current': t.table === browser.table }, t.table);
    button.onclick = () => loadRows(t.table, '');
    return [[button, el('small', {}, t.type)], number(t.rows), t.bytes < 1024 ? `${t.bytes} B` : size(t.bytes)];
  });
  $('#tables').replaceChildren(rows.length ? table(['Table', 'Rows', 'Size'], rows) : muted('No tables.'));
}

function rowValue({ value, error, valueBase64 }) {
  if (error) return [muted(error), el('pre', {}, valueBase64)];
  const line = JSON.stringify(value, null, 1).replace(/\n */g, ' ');
  return el('pre', {}, line.length <= 120 ? line : JSON.stringify(value, null, 2));
}

function loadRows(name, key, after = '') {
  browse({ table: name, key, after }, (page) => {
    Object.assign(browser, { table: name, key, next: page.Next });
    showTables();
    $('#table').hidden = false;
    $('#table input').value = key;
    $('#next').disabled = !page.Next;
    $('#rows').replaceChildren(page.Rows
      ? table(['Key', 'Value'], page.Rows.map((r) => [el('code', {}, r.key ?? `base64:${r.keyBase64}`), rowValue(r)]))
      : muted('No rows.'));
  });
}

function resetBrowser(group) {
  browser = { group };
  $('#browser').hidden = !group;
  $('#table').hidden = $('#browser-error').hidden = true;
  $('#tables').replaceChildren();
}

$('#list').onclick = () => browse({}, (tables) => {
  browser.tables = tables;
  showTables();
});
$('#next').onclick = () => loadRows(browser.table, browser.key, browser.next);
$('#table form').onsubmit = (event) => {
  event.preventDefault();
  loadRows(browser.table, $('#table input').value);
};

function render() {
  const selected = overview.Groups.find((g) => link(g) === location.hash) ?? overview.Groups[0];
  if (selected?.Group !== browser.group) resetBrowser(selected?.Group);
  document.title = selected ? `${selected.Group}: ${selected.Health} · Understudy` : 'Understudy';
  patch($('nav'), overview.Groups.map((g) =>
    el('a', { href: link(g), class: g.Health, title: g.Health, 'aria-current': g === selected },
      g.Group, el('small', {}, `${g.Available}/${g.Expected}`))));
  patch($('#group'), selected
    ? groupView(selected)
    : [card('No groups yet', muted('A group appears here when its first replica starts.'))]);
}

function showConnection(state, error) {
  $('#connection').className = `badge ${state}`;
  patch($('#connection'), [new Text(state)]);
  patch($('#error'), [new Text(error)]);
  $('#error').hidden = !error;
  $('#group').classList.toggle('stale', state !== 'live');
}

async function poll() {
  try {
    const response = await fetch('status.json', { signal: AbortSignal.timeout(30_000) });
    if (!response.ok) throw new Error(`HTTP ${response.status}`);
    overview = await response.json();
    rates = new Map(overview.Groups.map((g) => [g.Group, sampleRate(g, Date.parse(overview.At))]));
    render();
    showConnection('live', overview.Error);
  } catch (error) {
    showConnection('disconnected', `This page is out of date: ${error.message}. Is understudyctl still running?`);
  }
  setTimeout(poll, pollInterval);
}

addEventListener('hashchange', render);
poll();
