// Checks the cards of the status page, and that its advice fits the situation.
import assert from 'node:assert/strict';
import { mkdirSync } from 'node:fs';
import { join } from 'node:path';
import { test } from 'node:test';
import {
  client, ctl, dev, dir, eventually, open, pageURL, see, serve, startGroup, startUI, stop,
} from './deployment.mjs';

/** @import { Page } from 'playwright-core' */

/**
 * answerWith makes the page receive the statuses that change has modified.
 * @param {Page} page
 * @param {(group: import('../../../cmd/understudyctl/internal/statuspage/types.d.ts').Group) => void} change
 * @returns {Promise<void>}
 */
const answerWith = (page, change) => page.route('**/status.json*', async (route) => {
  const json = await (await route.fetch()).json();
  json.Groups.forEach(change);
  await route.fulfill({ json });
});

test('blocked keys', async (t) => {
  await startGroup('busy', ['a']);
  const page = await open(t, `${pageURL}#busy`);
  const calls = [client('busy', 'call', 'Hold', 'BTC/USD'), client('busy', 'call', 'Hold', 'BTC/USD')];
  await see(page, '[aria-label="Blocked keys"] tr', /^BTC\/USD\/.*Hold1/);
  assert.equal(await page.locator('.notice', { hasText: 'calls have waited' }).count(), 0);
  await Promise.all(calls);
});

test('the archive', async (t) => {
  await ctl('create', 'books');
  mkdirSync(join(dir, 'archive'));
  serve('books', '-dir', join(dir, 'books'), '-archive', join(dir, 'archive'));
  await eventually(() => client('books', 'call', 'Open', 'ann'));
  const page = await open(t, `${pageURL}#books`);
  await see(page, '[aria-label=Archive] td:nth-child(2)', /^1$/);
  await see(page, '[aria-label=Archive] td:nth-child(3)', /^[1-9]/);
});

test('dead letters, until they are discarded by the key that the command shows', async (t) => {
  await startGroup('letters', ['a']);
  const page = await open(t, `${pageURL}#letters`);
  await client('letters', 'call', 'Remind', 'BTC/USD');
  await see(page, '.notice', '1 timer and 0 one-way calls have failed');
  assert.match(await ctl('dead-letters', 'list', 'letters'), / '"BTC\/USD"' /);
  await ctl('dead-letters', 'discard', 'letters', '--key', '"BTC/USD"');
  await page.locator('.notice', { hasText: 'have failed;' }).waitFor({ state: 'detached' });
});

test('a failing task after a change of the primary', async (t) => {
  await startGroup('hooks', ['a', 'b']);
  await client('hooks', 'call', 'Notify', 'ann');
  /** @type {() => Promise<{ NextRetryAt?: string }>} */
  const task = async () => JSON.parse(await ctl('status', 'hooks', '--output', 'json'))
    .Replicas.find((r) => r.Status.Tasks).Status.Tasks[0];
  const due = await eventually(async () => {
    await ctl('dead-letters', 'retry', 'hooks', '--pending', '--all'); // each failure doubles the delay
    const { NextRetryAt: at } = await task();
    assert.ok(Date.parse(at) > Date.now() + 100_000);
    return at;
  });

  await ctl('handover', 'hooks', 'b');
  const page = await open(t, `${pageURL}#hooks`);
  await see(page, '.notice', /next at \d.*only a former primary had the text.*--pending --table webhook/);
  assert.equal((await task()).NextRetryAt, due);

  await ctl('dead-letters', 'retry', 'hooks', '--pending', '--table', 'webhook');
  await see(page, '[aria-label=Tasks]', 'the receiver answered');
  assert.equal(await page.locator('.notice:not(.note)', { hasText: 'webhook' }).count(), 1);
});

test('a frozen backup that is not yet evicted', async (t) => {
  const [, b] = await startGroup('frozen', ['a', 'b'], '-failure-timeout', '30s');
  const page = await open(t, `${pageURL}#frozen`);
  b.kill('SIGSTOP');
  await see(page, '.notice', /b does not respond; .*calls may wait for about 30s/);
});

test('a mistyped name', async (t) => {
  const page = await open(t, `${(await startUI()).url}#hoks`);
  await see(page, '#group .notice', /no group "hoks"; check the name, because it has .*hooks/);
});

test('a development group, and one without journals, that is down', async (t) => {
  await ctl('create', 'memory');
  const replicas = [serve('memory', '-in-memory'), ...await startGroup('scratch', ['a'])];
  await eventually(() => client('memory', 'call', 'Open', 'ann'));
  await Promise.all(replicas.map((replica) => stop(replica, 'SIGKILL')));

  const page = await open(t, `${pageURL}#scratch`);
  page.setDefaultTimeout(60_000); // the registrations must expire
  await see(page, '.notice', 'the group is down; start its replicas again');
  await page.goto(`${pageURL}#memory`);
  await see(page, '.notice', 'not all its replicas had journals');
});

test('a rate below one call a second', async (t) => {
  const page = await open(t, 'about:blank');
  let polls = 0;
  await answerWith(page, (group) => {
    if (group.Group !== 'busy') return;
    polls++;
    group.At = new Date(polls * 5000).toISOString();
    Object.assign(group.Replicas[0].Status, { Turns: polls < 3 ? 0 : 1, Reads: 0 });
  });
  await page.goto(`${pageURL}#busy`);
  await see(page, '[aria-label="Call rate"]', 'peak 0.2');
  await page.unrouteAll({ behavior: 'wait' });
});

test('the data stays current while etcd is frozen', async (t) => {
  const page = await open(t, `${(await startUI('hooks')).url}#hooks`);
  await see(page, '#heading', 'healthy');
  dev.kill('SIGSTOP');
  await see(page, '#group .notice', 'check that the store runs');
  for (let i = 0; i < 10; i++) {
    const { Groups: [group] } = await (await page.waitForResponse('**/status.json*')).json();
    assert.ok(group.Age < 2e9, `the data is ${group.Age / 1e6} ms old`);
    assert.doesNotMatch(await page.locator('main').innerText(), /--address/);
  }
});
