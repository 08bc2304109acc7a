// Checks that the table browser shows and finds keys as their owner wrote them.
import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { test } from 'node:test';
import {
  client, ctl, eventually, isOnScreen, open, pageURL, phone, picture, see, serve, smallPhone,
} from './deployment.mjs';

/** @import { Page } from 'playwright-core' */

/**
 * store starts a group whose table accounts has the keys. The value of each row is "row INDEX".
 * @param {string} group
 * @param {(string | number)[][]} keys
 * @returns {Promise<string>} the address of the table
 */
async function store(group, keys) {
  serve(group);
  await eventually(() => client(group, 'call', 'Store', JSON.stringify(keys)));
  return `${pageURL}#${group}&table=accounts`;
}

/**
 * readRows performs an action that loads rows, and returns each key and value as it is rendered.
 * @param {Page} page
 * @param {() => Promise<unknown>} action
 * @returns {Promise<string[][]>}
 */
async function readRows(page, action) {
  await Promise.all([page.waitForResponse('**/tables.json*table=*'), action()]);
  await page.locator('#rows[aria-busy=false]').waitFor();
  return page.locator('#rows tbody tr').evaluateAll((rows) => rows.map((r) => [...r.cells].map((c) => c.innerText)));
}

/**
 * @param {Page} page
 * @param {string} text
 * @returns {Promise<string[][]>}
 */
async function search(page, text) {
  await page.getByLabel('Key', { exact: true }).fill(text);
  return readRows(page, () => page.keyboard.press('Enter'));
}

/**
 * searchAll is like search, but reads all pages.
 * @param {Page} page
 * @param {string} text
 * @returns {Promise<string[][]>}
 */
async function searchAll(page, text) {
  const rows = await search(page, text);
  while (await page.locator('#next').getAttribute('aria-disabled') === 'false') {
    rows.push(...await readRows(page, () => page.locator('#next').click()));
  }
  return rows;
}

/** @type {(root: (string | number)[], n: number) => (string | number)[][]} */
const numbered = (root, n) => Array.from({ length: n }, (_, i) => [...root, i]);

/**
 * randomNames returns distinct names with the characters that keys, shells and HTML treat specially.
 * @param {number} n
 * @returns {string[]}
 */
function randomNames(n) {
  const pieces = ['a', 'B', '7', '/', ' / ', '.', '~', 'É', 'e\u0301', ' ', '  ', '#', '"', "'", '\\', '&', '%', '+', '\t',
    '\u00a0', '\u200d', 'שם', '<b>', '</td>', '<img src=x onerror=alert(1)>'];
  let seed = 137;
  /** @type {(n: number) => number} */
  const random = (n) => (seed = (seed * 48271) % 2147483647) % n;
  const names = new Set();
  while (names.size < n) names.add(Array.from({ length: 1 + random(4) }, () => pieces[random(pieces.length)]).join(''));
  return [...names];
}

test('1,000 random names are shown and found as they were typed', async (t) => {
  const names = randomNames(1000);
  const page = await open(t, await store('random', names.map((name) => [name])));
  await see(page, '#rows td', 'row');
  const rows = names.map((name, i) => [name, `"row ${i}"`]);
  assert.deepEqual((await searchAll(page, '')).sort(), rows.toSorted());

  for (const [name, value] of rows) {
    const found = await search(page, name);
    assert.deepEqual(found.filter((row) => row[1] === value), [[name, value]]);
    assert.equal(await page.locator('main :is(b, img)').count(), 0);
  }
});

test('keys of several names are found as they were typed', async (t) => {
  const url = await store('typed', [['BTC/USD', 2], ['St.Étienne'], ['#7'], [7], ['a  b'], ['user200', 'x'], ['Ada', 50],
    ['x / y'], ['EUR/USD'], ...numbered(['EUR/USD'], 30), ['EUR', 'USD'], ...numbered(['EUR', 'USD'], 24)]);
  const page = await open(t, url);
  await see(page, '#rows td', 'row');
  for (const [text, want] of Object.entries({
    'BTC/USD': ['BTC/USD / #2'], 'BTC/USD/#2': ['BTC/USD / #2'], 'St.Étienne': ['St.Étienne'], 'x / y': ['x / y'],
    'Ada/#50': ['Ada / #50'], 'Ada/50': ['Ada / #50'], 'Ada / 50': ['Ada / #50'],
    '#7': ['#7', '#7'], 'a  b': ['a  b'], 'user200/': ['user200 / x'], 'a b': [],
    'EUR/USD / #3': ['EUR/USD / #3', 'EUR / USD / #3'],
  })) {
    assert.deepEqual((await search(page, text)).map(([key]) => key), want);
  }

  // The pages continue from one meaning of the text to the other.
  const both = (await searchAll(page, 'EUR/USD')).map(([key]) => key);
  assert.equal(both.length, 56);
  assert.equal(new Set(both).size, 56);
});

test('markup separates the names, and the copied form finds the row', async (t) => {
  const keys = [['AC/DC "Live"'], ['a / b', 'c'], ['a', 'b / c'], [' it\'s $5 ', '#7', 7], ['a\nb', '\u202eevil']];
  const page = await open(t, await store('copied', keys), smallPhone);
  await page.context().grantPermissions(['clipboard-read', 'clipboard-write']);
  await see(page, '#rows td', 'row');
  await picture(page, 'names-phone');

  const want = [['name AC/DC "Live"'], ['name a / b', 'name c'], ['name a', 'name b / c'],
    ['name  it\'s $5 ', 'name #7', 'integer #7'], ['escaped "a\\nb"', 'escaped "\\u202eevil"']];
  for (const [i, parts] of want.entries()) {
    await search(page, '');
    const row = page.locator('#rows tr', { hasText: `row ${i}` });
    const shown = await row.locator('bdi').evaluateAll((all) => all.map((e) => `${e.className} ${e.textContent}`));
    assert.deepEqual(shown, parts);

    await row.getByRole('button', { name: 'Copy for a command' }).tap();
    await see(page, '#copied', 'Copied');
    const word = await page.evaluate(() => navigator.clipboard.readText());
    const argument = execFileSync('sh', ['-c', `printf %s ${word}`], { encoding: 'utf8' });
    assert.equal(JSON.parse(await ctl('get', 'copied', 'accounts', argument)).value, `row ${i}`);
    assert.ok((await search(page, word)).some(([, value]) => value === `"row ${i}"`));
  }

  // A page from another host has no clipboard without TLS.
  await search(page, 'AC/DC "Live"');
  await page.evaluate(() => Object.defineProperty(navigator, 'clipboard', { value: undefined }));
  await page.getByRole('button', { name: 'Copy for a command' }).tap();
  await see(page, '#copied', 'Copy this');
  assert.equal(await page.evaluate(() => String(getSelection())), String.raw`'"AC/DC \"Live\""'`);
  await picture(page, 'copy-phone');
});

test('the keyboard keeps its focus, and the address has the table, the key and the page', async (t) => {
  await store('keyboard', numbered(['BTC/USD', 'orders'], 30));
  const page = await open(t, `${pageURL}#keyboard`);
  /** @type {() => Promise<string>} */
  const focused = () => page.evaluate(() => document.activeElement.ariaLabel ?? document.activeElement.textContent);
  /** @type {(label: string) => Promise<void>} */
  const tabTo = async (label) => {
    for (let i = 0; i < 30 && await focused() !== label; i++) await page.keyboard.press('Tab');
    assert.equal(await focused(), label);
  };
  /** @type {() => Promise<string[][]>} */
  const enter = () => readRows(page, () => page.keyboard.press('Enter'));

  await see(page, '#heading', 'healthy');
  await tabTo('Tables');
  await page.keyboard.press('Enter');
  await see(page, '#tables a', 'accounts');
  assert.equal(await focused(), 'Tables');
  await tabTo('accounts');
  await enter();
  assert.equal(await page.locator(':focus').getAttribute('id'), 'table-name');

  await tabTo('Key');
  await page.keyboard.type('BTC/USD', { delay: 200 }); // across an update
  const first = await enter();
  assert.equal(await focused(), 'Key');
  await picture(page, 'keys');
  await tabTo('Next page');
  const second = await enter();
  assert.deepEqual([first.length, second.length, await focused()], [25, 5, 'Next page']);

  assert.deepEqual(await readRows(page, () => page.reload()), second);
  assert.equal(await page.locator('#key').inputValue(), 'BTC/USD');
  await tabTo('Previous page');
  assert.deepEqual(await enter(), first);
  assert.equal(await focused(), 'Previous page');
  assert.deepEqual(await readRows(page, () => page.goBack()), second);
});

test('a tap on a phone shows the rows', async (t) => {
  await store('phone', [...numbered(['St.Étienne'], 30), ['St.Étienne', 'x'.repeat(200)]]);
  const page = await open(t, `${pageURL}#phone`, phone);
  await page.getByRole('link', { name: 'Tables' }).tap();
  const link = page.getByRole('link', { name: 'accounts' });
  assert.ok((await link.boundingBox()).height >= 44);
  await readRows(page, () => link.tap());
  const { y, height } = await page.locator('#rows tbody tr').first().boundingBox();
  assert.ok(y >= 0 && y + height <= phone.viewport.height, `the first row is at ${y}`);
  await picture(page, 'keys-phone');

  // The reader has reached the last row, and continues at the top of the next page.
  await page.locator('#rows tbody tr').last().evaluate((row) => row.scrollIntoView());
  const next = page.getByRole('button', { name: 'Next page' }).last();
  assert.ok(await isOnScreen(next));
  await picture(page, 'pages-phone');
  await readRows(page, () => next.tap());
  await see(page, '#rows code', 'xxx');
  assert.ok(await isOnScreen(page.locator('#rows tbody tr').first()));
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), phone.viewport.width);
});

test('a search in the wrong shard leads to the right one', async (t) => {
  for (const shard of ['s1', 's2']) serve('bank', '-shard', shard);
  await eventually(() => ctl('shards', 'init', 'bank', 'bank.s1', 'bank.s2', '--yes'));
  // Each shard owns one meaning of the text BTC/USD.
  await ctl('shards', 'move', 'bank', 'bank.s1', '--key', 'BTC');
  await ctl('shards', 'move', 'bank', 'bank.s2', '--key', '#"BTC/USD"');
  await client('bank', 'call', 'Open', 'BTC/USD');

  const page = await open(t, `${pageURL}#bank.s1&table=accounts&key=BTC/USD`);
  await page.locator('#rows').getByRole('link', { name: 'bank.s2' }).click();
  await see(page, '#rows tr', 'BTC/USD"BTC/USD"');
});

test('the keys of a topic and of a timer', async (t) => {
  await store('kinds', [['ann']]);
  await client('kinds', 'call', 'Trade', 'BTC/USD');
  const page = await open(t, `${pageURL}#kinds&table=trades`);
  await see(page, '#rows code', 'BTC/USD / #1');
  await see(page, '#rows', 'sorted by a hash of their first name');
  for (const text of ['BTC/USD / #1', 'BTC/USD']) {
    assert.deepEqual((await search(page, text)).map(([key]) => key), ['BTC/USD / #1']);
  }

  await client('kinds', 'call', 'Remind', 'BTC/USD');
  await page.goto(`${pageURL}#kinds&table=understudy.timer.reminder`);
  await see(page, '#rows bdi', /^BTC\/USD$/);
  assert.doesNotMatch(await page.locator('#rows').innerText(), /\.~|"BTC/);
});

test('quick presses of Next page turn a page each', async (t) => {
  const page = await open(t, await store('quick', numbered(['ann'], 110)));
  await see(page, '#read-at', 'page 1,');
  await page.locator('#next').evaluate((button) => [1, 2, 3].forEach(() => button.click()));
  await see(page, '#read-at', 'page 4,');
  await see(page, '#rows code', 'ann / #75');
});
