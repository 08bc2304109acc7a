// Checks that the status page never lets old data, or that of another group, look current.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { client, dev, open, pageURL, picture, see, serve, startUI, stop } from './deployment.mjs';

/** @import { Page } from 'playwright-core' */

/**
 * awaitNotHealthy waits until no text, tooltip, class or title of the page says "healthy". It returns
 * the time in ms since the request for the page's last data, by the browser's clock.
 * @param {Page} page
 * @returns {Promise<number>}
 */
async function awaitNotHealthy(page) {
  const age = await page.waitForFunction(() => {
    if (document.documentElement.outerHTML.includes('healthy')) return false;
    const answered = performance.getEntriesByType('resource').filter((request) => request.responseStatus === 200);
    return performance.now() - answered.at(-1).startTime;
  });
  return age.jsonValue();
}

const orders = ['a', 'b', 'c'].map((name) => serve('orders', '-name', name));

test('a frozen or ended understudyctl', async (t) => {
  const { ui, url } = await startUI();
  const page = await open(t, `${url}#orders`);
  await see(page, '#heading', /healthy.*3 of 3/);
  assert.match(await page.title(), /^orders: healthy/);

  ui.kill('SIGSTOP');
  const age = await awaitNotHealthy(page);
  t.diagnostic(`"healthy" ended ${Math.round(age)} ms after the request for the last data`);
  assert.ok(age < 5000, `the page said "healthy" for ${age} ms`);
  await see(page, '#error', /out of date.*The data is 6 s old/);
  assert.match(await page.title(), /^orders: out of date/);
  assert.doesNotMatch(await page.locator('aside').innerText(), /live|3\/3/);
  await picture(page, 'stale');

  ui.kill('SIGCONT');
  await see(page, '#heading', /healthy.*3 of 3/);
  await stop(ui, 'SIGKILL');
  assert.ok(await awaitNotHealthy(page) < 5000);
  await see(page, '#connection', 'disconnected');
});

test('an address without a group, or with a name that is no group', async (t) => {
  const page = await open(t, pageURL);
  await see(page, 'h1', 'orders');
  await page.locator('#groups a').focus();
  serve('accounts');
  await see(page, '#groups a.healthy', 'accounts');
  assert.equal(await page.locator('h1').innerText(), 'orders');
  assert.equal(await page.locator(':focus').getAttribute('href'), '#orders');

  await page.goto(`${pageURL}#payments`);
  // Only the advice may name the other groups. Anywhere else their data would pass for this one's.
  const advice = 'the store has no group "payments"; check the name, because it has accounts, orders;';
  await see(page, '.notice', advice);
  const shown = await page.title() + await page.locator('main').innerText();
  assert.doesNotMatch(shown.replace(advice, ''), /healthy|orders|accounts/);
  assert.equal(await page.locator('#groups a').count(), 2);

  await page.goto(`${pageURL}#%/`);
  await see(page, '.notice', 'invalid group name');
});

test('a table that is slow or fails to load', async (t) => {
  await client('orders', 'call', 'Open', 'ada');
  const page = await open(t, `${pageURL}#orders&table=accounts`);
  await see(page, '#rows td', 'ada');

  await page.route('**/tables.json*table=webhook*', () => {}); // never answers
  await page.getByRole('link', { name: 'webhook', exact: true }).click();
  await see(page, '#table-name', 'webhook');
  assert.equal(await page.locator('#rows').innerText(), 'Reading…');

  await page.goBack();
  await see(page, '#rows td', 'ada');
  await page.goto(`${pageURL}#orders&table=missing`);
  await see(page, '#rows .notice', 'has no table "missing"');
  assert.equal(await page.locator('#rows td').count(), 0);
});

test('a group that loses its state', async (t) => {
  const first = serve('scratch');
  const page = await open(t, `${pageURL}#scratch`);
  await see(page, '#heading', 'healthy');
  await client('scratch', 'call', 'Open', 'ada');
  await page.goto(`${pageURL}#scratch&table=accounts`);
  await see(page, '#rows td', 'ada');

  await stop(first, 'SIGKILL');
  serve('scratch');
  await page.locator('#rows td').first().waitFor({ state: 'detached' });
  await page.getByRole('button', { name: 'Search' }).click();
  await see(page, '#rows', 'No rows');
  await see(page, '#tables tr', /^accounts.*Value00 B$/);
});

test('a frozen backup changes the health, and not the focus', async (t) => {
  const page = await open(t, `${pageURL}#accounts`);
  await see(page, '#groups a.healthy', 'orders');
  await page.locator('#groups a[href="#orders"]').focus();

  orders[2].kill('SIGSTOP');
  await see(page, '#groups a.degraded', 'orders');
  assert.equal(await page.locator(':focus').getAttribute('href'), '#orders');
  orders[2].kill('SIGCONT');
});

test('a frozen etcd', async (t) => {
  const { url } = await startUI();
  const page = await open(t, `${url}#orders`);
  await see(page, '#heading', /healthy.*3 of 3/);
  dev.kill('SIGSTOP');
  await see(page, '#store .notice', 'cannot read the store');
  await see(page, '#group .notice', 'unsafe to restart');

  const late = await open(t, (await startUI()).url);
  await see(late, '#store .notice', 'cannot read the store');
  assert.doesNotMatch(await late.locator('main').innerText(), /no groups/);
});
