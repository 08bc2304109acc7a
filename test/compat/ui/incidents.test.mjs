// Checks that the status page tells an operator what is true during an incident.
import assert from 'node:assert/strict';
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { test } from 'node:test';
import {
  client, ctl, dir, etcd, eventually, isOnScreen, open, pageURL, picture, run, see, serve, smallPhone, startGroup,
  startUI, stop,
} from './deployment.mjs';

/** @import { ChildProcess } from 'node:child_process' */
/** @import { Page } from 'playwright-core' */

/** @type {(page: Page) => Promise<string[]>} */
const urgentNotices = (page) => page.locator('#group .notices .notice').allInnerTexts();

/** @type {(group: string, name: string, ...flags: string[]) => ChildProcess} */
const serveWithJournal = (group, name, ...flags) =>
  serve(group, '-name', name, '-dir', join(dir, `${group}-${name}`), ...flags);

/** @type {(replicas: ChildProcess[]) => Promise<unknown>} */
const killAll = (replicas) => Promise.all(replicas.map((replica) => stop(replica, 'SIGKILL')));

test('a failing task says when it retries, and the command that retries it now works', async (t) => {
  const repaired = join(dir, 'repaired');
  const replicas = await startGroup('hooks', ['a'], '-repaired', repaired);
  t.after(() => killAll(replicas));
  await client('hooks', 'call', 'Notify', 'BTC/USD');
  await eventually(async () => {
    await ctl('dead-letters', 'retry', 'hooks', '--pending', '--all'); // each failure doubles the delay
    const { Replicas: [{ Status }] } = JSON.parse(await ctl('status', 'hooks', '--output', 'json'));
    assert.ok(Date.parse(Status.Tasks[0].NextRetryAt) > Date.now() + 100_000);
  });
  writeFileSync(repaired, '');

  const page = await open(t, `${pageURL}#hooks`);
  const notice = page.locator('.notice', { hasText: /task webhook is failing, and retries by itself, next at \d/ });
  const [, command] = (await notice.innerText()).split('to retry it now, run understudyctl ');
  await picture(page, 'retry');
  await ctl(...command.split(' '));
  await see(page, '[aria-label=Tasks] tr', /^webhook00000 ms–$/);
  assert.deepEqual(await urgentNotices(page), []);
});

test('a phone shows the selected group and one that is down', async (t) => {
  const groups = ['accounts-eu', 'inventory-eu', 'payments-eu', 'shipments-eu', 'e', 'f', 'g', 'h', 'last'];
  const replicas = groups.map((group) => serve(group));
  t.after(() => killAll(replicas));
  /** @type {(page: Page, group: string) => import('playwright-core').Locator} */
  const entry = (page, group) => page.locator(`#groups a[href="#${group}"]`);

  const four = await open(t, `${(await startUI(...groups.slice(0, 4))).url}#payments-eu`, smallPhone);
  const many = await open(t, `${(await startUI(...groups)).url}#h`, smallPhone);
  await eventually(async () => assert.equal(await many.locator('#groups .healthy').count(), groups.length));
  assert.ok(await entry(many, 'last').isHidden());

  await killAll([replicas[3], replicas[8]]);
  for (const [page, selected, down] of [[four, 'payments-eu', 'shipments-eu'], [many, 'h', 'last']]) {
    await entry(page, down).getByText('unavailable').waitFor();
    await picture(page, `groups-${down}`);
    assert.ok(await isOnScreen(entry(page, down)), down);
    assert.ok(await isOnScreen(entry(page, selected)), selected);
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), smallPhone.viewport.width);
  }

  assert.ok(await four.getByRole('button', { name: 'All groups' }).isHidden());
  await many.getByRole('button', { name: 'All groups' }).tap();
  assert.ok(await isOnScreen(entry(many, 'g')));
});

test('a frozen backup has a notice until its registration has expired', async (t) => {
  const replicas = await startGroup('frozen', ['a', 'b', 'c']);
  t.after(() => killAll(replicas));
  const page = await open(t, `${pageURL}#frozen`);
  await see(page, '#heading', '3 of 3');

  replicas[2].kill('SIGSTOP');
  const seen = new Set();
  await eventually(async () => {
    for (const text of await urgentNotices(page)) seen.add(text);
    assert.equal(await page.locator('td .missing').count(), 1);
  });
  t.diagnostic([...seen].join('\n'));
  assert.ok(seen.size > 0);
  for (const text of seen) assert.match(text, /^c (does not respond;.*no answer within --timeout\)$|is missing: )/);
});

test('a restart of all replicas is no failover', async (t) => {
  await ctl('create', 'restarted');
  /** @type {() => Promise<ChildProcess[]>} */
  const startAll = async () => {
    const replicas = ['a', 'b'].map((name) => serveWithJournal('restarted', name));
    t.after(() => killAll(replicas));
    await eventually(() => ctl('status', 'restarted', '--expect', '2'));
    return replicas;
  };
  await killAll(await startAll());
  await startAll();

  const page = await open(t, `${pageURL}#restarted`);
  await see(page, '.timeline li', /The group restarted, with [ab] as its primary/);
  assert.doesNotMatch(await page.locator('.timeline').innerText(), /took over/);
  assert.match(await ctl('history', 'restarted'), / restart +[ab] .*from its journals/);
});

test('another version after a crash names its cause', async (t) => {
  await ctl('create', 'versions');
  const first = serveWithJournal('versions', 'a', '-version', '1');
  await eventually(() => client('versions', 'call', 'Open', 'ann'));
  await stop(first, 'SIGKILL');
  const second = serveWithJournal('versions', 'a', '-version', '2', '-compatible', '1');
  t.after(() => killAll([second]));

  const page = await open(t, `${pageURL}#versions`);
  await see(page, '.notices .notice', 'quarantined: its journal has the log of version "1", which version "2"');
  await see(page, '.note', /^a is quarantined$/);
  assert.doesNotMatch(await page.locator('main').innerText(), /mismatch/);
  await picture(page, 'version');
});

test('the row of a timer has its time, and one timer is no plural', async (t) => {
  const replicas = await startGroup('timers', ['a']);
  t.after(() => killAll(replicas));
  await client('timers', 'call', 'Notify', 'BTC/USD');
  await client('timers', 'call', 'Remind', 'BTC/USD');
  const { url } = await startUI('timers');
  const page = await open(t, `${url}#timers`, { ...smallPhone, locale: 'en-GB', timezoneId: 'UTC' });
  await see(page, '.notice', '1 timer and 0 one-way calls have failed');

  for (const [timer, label] of [['reminder', 'A dead letter since'], ['webhook', 'Due at']]) {
    await page.goto(`${url}#timers&table=understudy.timer.${timer}`);
    await see(page, '#rows p', label);
    const { dueUs } = JSON.parse(await page.locator('#rows pre').innerText());
    const due = new Date(Number(dueUs) / 1000).toISOString().slice(11, 19);
    await see(page, '#rows p', new RegExp(`^${label} .*${due}$`));
  }
  await picture(page, 'timer-phone');
});

// This test comes last, because etcd stays full.
test('a full etcd has one notice, and a dead backup is not counted', async (t) => {
  const replicas = await startGroup('full', ['a', 'b', 'c']);
  const page = await open(t, `${pageURL}#full`);
  page.setDefaultTimeout(90_000);
  await run('fixture', ['fill', etcd]);
  await see(page, '.notice', 'each of a, b and c is unsafe to restart');

  await stop(replicas[2], 'SIGKILL');
  await see(page, '#groups a[href="#full"] small', '2/3');
  await see(page, '#heading', /degraded.*2 of 3/);
  await picture(page, 'full-etcd');
  const notices = await urgentNotices(page);
  assert.equal(notices.filter((text) => text.includes('etcdctl alarm disarm')).length, 1);
  assert.doesNotMatch(notices.join('\n'), /transport:|desc =/);
});
