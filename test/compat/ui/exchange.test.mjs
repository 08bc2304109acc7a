// Watches the page of examples/exchange in headless Chromium while real processes fail. Run it with make suite NAME=ui.
import assert from 'node:assert/strict';
import { execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { createInterface } from 'node:readline';
import { test } from 'node:test';
import { setTimeout } from 'node:timers/promises';
import { chromium } from 'playwright-core';

const dir = mkdtempSync(join(tmpdir(), 'understudy-exchange-'));
const children = [];
process.on('exit', () => rmSync(dir, { recursive: true, force: true }));
execFileSync('go', ['-C', '../../../cmd/understudyctl', 'build', '-o', dir]);
execFileSync('go', ['-C', '../../../examples', 'build', '-o', dir, './exchange/cmd/...']);

// start collects a program's output in the property lines.
function start(program, args, env) {
  const child = spawn(join(dir, program), args, { stdio: ['ignore', 'pipe', 'inherit'], env: { ...process.env, ...env } });
  children.push(child);
  child.lines = [];
  createInterface({ input: child.stdout }).on('line', (line) => child.lines.push(line));
  return child;
}

// until polls a condition, and returns its first true result.
async function until(condition) {
  for (const deadline = Date.now() + 60_000; Date.now() < deadline; await setTimeout(20)) {
    const result = condition();
    if (result) return result;
  }
  throw new Error(`timed out: ${condition}`);
}

// printed waits for a line that matches, and returns the first group of the latest one.
const printed = (child, pattern) => until(() => child.lines.map((line) => line.match(pattern)).findLast(Boolean)?.[1]);

test('exchange page', async (t) => {
  const browser = await chromium.launch({ executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium' });
  t.after(() => {
    children.forEach((child) => child.kill());
    return browser.close();
  });
  const dev = start('understudyctl',
    ['dev', '--etcd', '127.0.0.1:0', '--listen', '127.0.0.1:0', '--port', '0', '--', join(dir, 'exchange')]);
  const env = { UNDERSTUDY_DEV: 'true', UNDERSTUDY_ETCD: await printed(dev, /UNDERSTUDY_ETCD=(\S+)/) };
  let web = start('web', ['-http', '127.0.0.1:0'], env);
  const url = new URL(await printed(web, /^page: (.*)/));

  const page = await browser.newPage({ viewport: { width: 1000, height: 508 }, deviceScaleFactor: 1.5 });
  const see = (selector, hasText) => page.locator(selector, { hasText }).first().waitFor();
  const faults = [];
  const positions = []; // at which the page has opened the feed of trades
  page.on('pageerror', (error) => faults.push(error));
  page.on('request', (request) => {
    const { host, pathname, searchParams } = new URL(request.url());
    if (host !== url.host) faults.push(request.url());
    if (pathname === '/trades') positions.push(Number(searchParams.get('after')));
  });
  await page.goto(url.href);
  await see('#connection', 'Live');

  // The page drops old rows, so record each row when it appears.
  const shown = [];
  await page.exposeFunction('record', (cells) => shown.push(cells));
  await page.evaluate(() => new MutationObserver((changes) => {
    for (const row of changes.flatMap((change) => [...change.addedNodes])) {
      window.record([...row.cells].map((cell) => cell.textContent));
    }
  }).observe(document.getElementById('trades'), { childList: true }));
  const trader = start('trader', ['-interval', '10ms'], env);
  const awaitMore = (list, n) => {
    const want = list.length + n;
    return until(() => list.length >= want);
  };

  await t.test('keeps its connection when the primary is killed', async () => {
    await awaitMore(shown, 30);
    const primary = await printed(dev, /is primary, process (\d+)/);
    process.kill(Number(primary), 'SIGKILL');
    await printed(dev, new RegExp(`is primary, process (?!${primary}$)(\\d+)`));
    await awaitMore(shown, 30);
    assert.deepEqual(positions, [0]);
  });

  await t.test('resumes by position when its own server is killed', async () => {
    web.kill('SIGKILL');
    await see('#connection', 'Connecting');
    await awaitMore(trader.lines, 30);
    web = start('web', ['-http', url.host], env);
    await see('#connection', 'Live');
    await awaitMore(shown, 60);
    assert.ok(positions.at(-1) >= 60, `the page has opened the feed at ${positions}`);
  });

  await t.test('has shown each trade of the replies once, in order', async () => {
    trader.kill('SIGINT');
    assert.deepEqual(await once(trader, 'close'), [0, null]);
    const replies = trader.lines.map((line) => JSON.parse(line));
    await until(() => shown.at(-1)[0] === replies.at(-1).number);
    assert.deepEqual(
      shown.map(([number, , side, price, quantity]) => [number, side.toUpperCase(), price, quantity]),
      replies.map((trade) => [trade.number, trade.takerSide, (trade.price / 100).toFixed(2), trade.quantity]));
    t.diagnostic(`compared ${shown.length} trades`);
    assert.equal(await page.locator('#trades tr').count(), 100);
    assert.ok(await page.locator('#notice').isHidden());
    await see('#bids tr', /\d+\.\d\d/);
    await see('#asks tr', /\d+\.\d\d/);
    if (process.env.SCREENSHOT) await page.screenshot({ path: join(dirname(process.env.SCREENSHOT), 'exchange.png') });
  });

  await t.test('starts with the newest trades after a reload', async () => {
    await page.reload();
    await see('#trades tr:first-child td', new RegExp(`^${shown.at(-1)[0]}$`));
    assert.equal(positions.at(-1), shown.length - 100);
  });

  await t.test('says so if its position is out of range', async () => {
    await page.route(/\/trades\?/, (route) => route.continue({ url: `${url}trades?symbol=ACME&after=1000000` }), { times: 1 });
    await page.reload();
    await see('#notice', 'no longer has the trades');
    await see('#trades tr:first-child td', new RegExp(`^${shown.at(-1)[0]}$`));
  });

  await t.test('escapes and rejects an invalid symbol', async () => {
    const markup = '<img src=x onerror=alert(1)> is too long';
    await page.goto(`${url}?${new URLSearchParams({ symbol: markup })}`);
    await see('h1', markup);
    await see('#notice', 'not valid');
  });

  assert.deepEqual(faults, []);
});
