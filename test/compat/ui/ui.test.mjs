// Watches the status page in headless Chromium while real processes fail. Run it with make suite NAME=ui.
import assert from 'node:assert/strict';
import { execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { createInterface } from 'node:readline';
import { test } from 'node:test';
import { chromium } from 'playwright-core';

const dir = mkdtempSync(join(tmpdir(), 'understudy-ui-'));
const children = [];
process.on('exit', () => rmSync(dir, { recursive: true, force: true }));
execFileSync('go', ['-C', '../../../cmd/understudyctl', 'build', '-o', dir]);
execFileSync('go', ['build', '-o', dir, './service']);

function start(program, ...args) {
  const child = spawn(join(dir, program), args, { stdio: ['ignore', 'pipe', 'inherit'] });
  children.push(child);
  const lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]();
  child.nextAddress = async () => (await lines.next()).value.split(': ')[1];
  return child;
}

test('status page', async (t) => {
  const browser = await chromium.launch({ executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium' });
  t.after(() => {
    children.forEach((child) => child.kill());
    return browser.close();
  });
  const startDev = (etcd) => start('understudyctl', 'dev', '--etcd', etcd, '--listen', '127.0.0.1:0');
  const dev = startDev('127.0.0.1:0');
  const etcd = await dev.nextAddress();
  const serve = (group, name) => start('service', 'serve', `${etcd}/${group}`, name);
  const page = await browser.newPage({ viewport: { width: 1280, height: 930 }, deviceScaleFactor: 1.5 });
  const see = (selector, hasText) => page.locator(selector, { hasText }).first().waitFor();
  const awaitSamples = (n) => page.waitForFunction((n) => document.querySelector('polyline')?.points.length >= n, n);
  const faults = [];
  page.on('pageerror', (error) => faults.push(error));
  page.on('request', (r) => new URL(r.url()).hostname === '127.0.0.1' || faults.push(r.url()));
  await page.goto(await dev.nextAddress());
  await see('.notice', 'the store has no groups');

  let backup;
  await t.test('shows a failover', async () => {
    const primary = serve('orders', 'orders-0');
    await see('tr', /orders-0 version 1.4primary/);
    serve('orders', 'orders-1');
    serve('orders', 'orders-2');
    serve('returns', 'returns-0');
    start('service', 'call', `${etcd}/orders`, 'order-1042');
    await see('header', /healthy.*3 of 3/);
    await see('tr', 'order-1042/shop.Orders/Charge');
    await awaitSamples(12);
    primary.kill('SIGKILL');
    await see('li.failover', /took over from orders-0.*connection to the primary failed/);
    await see('tr', /orders-0 missing/);
    await see('header', /degraded.*2 of 3/);
    await awaitSamples(22);
    await see('.rate', /^[1-9]/);
    await see('dl div', /^Open streams2live reads: 2/);
    await see('dl div', /^Pending timers4$/);
    await see('[aria-label="Heaviest users"] td code', 'CN=storefront');
    if (process.env.SCREENSHOT) await page.screenshot({ path: process.env.SCREENSHOT });
    backup = serve('orders', 'orders-0');
    await see('header', /healthy.*3 of 3/);
  });

  await t.test('does not call a graceful restart an eviction', async () => {
    backup.kill('SIGINT');
    await once(backup, 'exit');
    await see('li.departure', 'orders-0 was shut down');
    serve('orders', 'orders-0');
    await see('header', /healthy.*3 of 3/);
    assert.equal(await page.locator('li.eviction').count(), 0);
  });

  await t.test('browses tables', async () => {
    await see('.notice', 'without disks');
    const click = (name) => page.locator('main :is(a, button)').getByText(name, { exact: true }).first().click();
    await click('Tables');
    await see('#tables tr', /itemsgoogle.protobuf.Field30/);
    await click('items');
    await see('#rows tr', /order-0 \/ #24.*"article 24".*<b>fragile<\/b>/);
    assert.equal(await page.locator('#rows tbody tr').count(), 25);
    await click('Next page');
    await see('#rows tr', 'article 29');
    assert.equal(await page.locator('#rows tbody tr').count(), 5);
    assert.equal(await page.locator('#rows b').count(), 0);
    assert.equal(await page.locator('#next').getAttribute('aria-disabled'), 'true');
    if (process.env.SCREENSHOT) {
      await page.locator('#browser').screenshot({ path: join(dirname(process.env.SCREENSHOT), 'table-browser.png') });
    }
    await click('orders');
    await see('#rows tr', 'order-3');
    await page.getByLabel('Key', { exact: true }).pressSequentially('order-2', { delay: 200 }); // across an update
    await page.keyboard.press('Enter');
    await page.locator('#rows tr', { hasText: 'order-3' }).waitFor({ state: 'detached' });
    await see('#rows tr', 'order-2"order-2"');
  });

  const markup = '<img src=x onerror=alert(1)>';
  await t.test('escapes names and keys', async () => {
    serve(markup, markup);
    start('service', 'call', `${etcd}/${markup}`, markup);
    await page.locator('nav a', { hasText: markup }).click();
    for (const selector of ['h1', 'td strong', 'td code', 'li']) await see(selector, markup);
    assert.equal(await page.locator('img').count(), 0);
    assert.ok(await page.locator('#table').isHidden(), 'the rows of the previous group are shown');
  });

  await t.test('shows the lag of an archive', async () => {
    assert.equal(await page.locator('[aria-label=Archive]').count(), 0);
    await page.route('**/status.json*', async (route) => {
      const json = await (await route.fetch()).json();
      for (const { Status } of json.Groups.flatMap((g) => g.Replicas ?? []).filter((r) => r.Status)) {
        Status.Archive = { Timeline: 't', Bases: 1, Uploaded: 7, Lag: 90e9 };
      }
      await route.fulfill({ json });
    });
    await see('[aria-label=Archive]', '90.0 s');
    await page.unrouteAll({ behavior: 'wait' });
  });

  const ui = start('understudyctl', 'ui', '--etcd', etcd, '--listen', '127.0.0.1:0');
  await t.test('keeps working without etcd', async () => {
    await page.goto(`${await ui.nextAddress()}#orders`);
    await see('h1', 'orders');
    await page.getByRole('link', { name: 'Tables' }).click();
    await see('#tables .notice', '--browse');
    await page.goBack();
    await see('header', /healthy.*3 of 3/);
    dev.kill();
    assert.deepEqual(await once(dev, 'exit'), [0, null]);
    await see('#store', 'cannot read the store');
    await see('.notice', 'unsafe to restart');
    await see('tr', /primaryready/);
  });

  await t.test('shows a running client reach a restarted etcd and service', async () => {
    children.filter((child) => child.spawnargs[1] === 'serve').forEach((child) => child.kill('SIGKILL'));
    await startDev(etcd).nextAddress();
    serve('orders', 'edited');
    await see('tr', /edited version 1.4primary/);
    await see('td code', 'order-1042');
  });

  ui.kill();
  await see('#connection', 'disconnected');
  assert.deepEqual(faults, []);
});
