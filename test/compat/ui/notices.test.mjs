// Compares the notices of the status page with those that understudyctl status prints.
import assert from 'node:assert/strict';
import { join } from 'node:path';
import { test } from 'node:test';
import { client, ctl, dir, eventually, open, pageURL, phone, picture, see, serve, stop } from './deployment.mjs';

/** @import { Page } from 'playwright-core' */

/**
 * comparable sorts lines, and masks the times, which change between two queries.
 * @param {string[]} lines
 * @returns {string[]}
 */
const comparable = (lines) => lines.map((line) => line.replace(/\d\d:\d\d:\d\d|\b[\d.m]*\d[µm]?s\b/g, 'TIME')).sort();

/**
 * printedNotices returns the lines below the table of replicas, or else the command's error. It omits
 * the figures of tasks, which the page has in a card.
 * @param {string} group
 * @returns {Promise<string[]>}
 */
async function printedNotices(group) {
  const { stdout, stderr } = await ctl('status', group).then((stdout) => ({ stdout }), (failure) => failure);
  return (stdout ? stdout.split('\n\n')[2] : stderr.replace(/^understudyctl: /, '')).trim().split('\n')
    .filter((line) => !/^task \w+(:| last failed) /.test(line));
}

/**
 * expectNotices waits until the page has exactly the command's notices, which match the patterns.
 * @param {Page} page
 * @param {string} group
 * @param {...RegExp} patterns
 * @returns {Promise<void>}
 */
function expectNotices(page, group, ...patterns) {
  return eventually(async () => {
    const printed = await printedNotices(group);
    for (const pattern of patterns) assert.match(printed.join('\n'), pattern);
    const shown = await page.locator('#group .notice:visible').allInnerTexts();
    assert.deepEqual(comparable(shown.flatMap((text) => text.split('\n'))), comparable(printed));
  });
}

test('a replica that waits for create', async (t) => {
  serve('early', '-dir', join(dir, 'early'));
  const page = await open(t, pageURL);
  await see(page, '#store .notice', 'understudyctl create GROUP');
  await page.goto(`${pageURL}#early`);
  await see(page, '#group .notice', 'run understudyctl create early');
  assert.doesNotMatch(await page.locator('main').innerText(), /reattach|snapshot restore/);
  await ctl('create', 'early');
  await expectNotices(page, 'early', /no backup is ready/);
});

test('a failing task, a dead timer and a dead one-way call', async (t) => {
  serve('wallet', '-name', 'a');
  serve('wallet', '-name', 'b');
  const page = await open(t, `${pageURL}#wallet`);
  await see(page, '#heading', /healthy.*2 of 2/);
  await see(page, '[aria-label=Tasks] tr', /^webhook00000 ms–$/);
  assert.equal(await page.locator('#groups a[href="#wallet"] .warning').count(), 0);

  await client('wallet', 'call', 'Notify', 'BTC/USD');
  await see(page, '[aria-label=Tasks] tr', /^webhook\d\d10.*the receiver answered <h1>503<\/h1>BTC\/USD at /);
  await see(page, '#groups a[href="#wallet"] .warning', '1');
  assert.equal(await page.locator('h1').count(), 1);

  await client('wallet', 'call', 'Remind', 'ada');
  await client('wallet', 'call', 'Post', 'ada');
  await expectNotices(page, 'wallet',
    /task webhook is failing, .* run understudyctl dead-letters list wallet --pending/,
    /1 timer and 1 one-way call have failed; run understudyctl dead-letters list wallet/);
  await picture(page, 'tasks');

  const small = await open(t, `${pageURL}#wallet`, phone);
  await see(small, '[aria-label=Tasks]', '503');
  assert.equal(await small.evaluate(() => document.documentElement.scrollWidth), phone.viewport.width);
  await picture(small, 'tasks-phone');
  await small.locator('[aria-label=Tasks]').scrollIntoViewIfNeeded();
  await picture(small, 'tasks-phone-card');
});

test('a full quota', async (t) => {
  serve('full', '-quota', '65536');
  const page = await open(t, `${pageURL}#full`);
  await see(page, '#heading', 'healthy');
  await assert.rejects(async () => {
    for (let i = 0; i < 100; i++) {
      await client('full', 'call', 'Store', JSON.stringify(Array.from({ length: 50 }, (_, k) => ['row', i, k])));
    }
  }, /ResourceExhausted/);
  await expectNotices(page, 'full', /has reached its quota.*; delete rows, or add memory/);
  await see(page, '[aria-label="Rejected calls"] tr', /^a00[1-9]/);
});

test('a failing migration', async (t) => {
  await ctl('create', 'old');
  const first = serve('old', '-dir', join(dir, 'old'));
  await eventually(() => client('old', 'call', 'Open', 'ada'));
  await stop(first, 'SIGINT');
  serve('old', '-dir', join(dir, 'old'), '-migrate');
  const page = await open(t, `${pageURL}#old`);
  await expectNotices(page, 'old', /migration currencies is failing: .*no currency.*; correct the row/);
});

test('a stuck move', async (t) => {
  for (const shard of ['s1', 's2']) serve('bank', '-shard', shard);
  await eventually(() => ctl('shards', 'init', 'bank', 'bank.s1', 'bank.s2', '--yes'));
  const { Replicas: [primary] } = JSON.parse(await ctl('status', 'bank.s1', '--output', 'json'));
  await client('bank', 'cede', primary.PeerAddr, 'bank.s1', 'bank.s2');
  const page = await open(t, `${pageURL}#bank.s1`);
  await expectNotices(page, 'bank.s1', /a move of 1 slot has not finished .* understudyctl shards move/);

  await ctl('shards', 'move', 'bank');
  await see(page, '#heading', /healthy.*2,047 slots/);
});

test('a failing archive, and then a group that is down', async (t) => {
  await ctl('create', 'books');
  const replicas = ['a', 'b'].map((name) =>
    serve('books', '-name', name, '-dir', join(dir, `books-${name}`), '-archive', join(dir, 'not-mounted')));
  const page = await open(t, `${pageURL}#books`);
  await see(page, '#heading', '2 of 2');
  await expectNotices(page, 'books', /archive: error at .*not-mounted.*; repair the cause/);

  await Promise.all(replicas.map((replica) => stop(replica, 'SIGKILL')));
  await see(page, '.notice', /no replica responds|the group is down/);
  assert.doesNotMatch(await page.locator('main').innerText(), /\d of \d in-sync|No call has been rejected/);
  await expectNotices(page, 'books', /the group is down.*start them/, /replace-group/);
  await picture(page, 'down');
});

test('a notice that the page does not know', async (t) => {
  const page = await open(t, 'about:blank');
  const severities = ['problem', 'warning', 'note'];
  await page.route('**/status.json*', async (route) => {
    const json = await (await route.fetch()).json();
    for (const group of json.Groups) group.Notices = severities.map((s) => ({ Severity: s, Text: `a new ${s}` }));
    await route.fulfill({ json });
  });
  await page.goto(`${pageURL}#wallet`);
  for (const s of severities) await see(page, `.notice.${s}`, `a new ${s}`);
  await page.unrouteAll({ behavior: 'wait' });
});
