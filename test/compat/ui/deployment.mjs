// Runs etcd, the status page, replicas of ./faulty and Chromium for one test file.
import { execFile, execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { createInterface } from 'node:readline';
import { after } from 'node:test';
import { setTimeout } from 'node:timers/promises';
import { promisify } from 'node:util';
import { chromium } from 'playwright-core';

/** @import { ChildProcess } from 'node:child_process' */
/** @import { Page } from 'playwright-core' */

export const desktop = { viewport: { width: 1280, height: 930 }, deviceScaleFactor: 1.5 };
export const phone = { viewport: { width: 375, height: 667 }, deviceScaleFactor: 2, hasTouch: true, isMobile: true };
export const smallPhone = { ...phone, viewport: { width: 360, height: 640 } };

export const dir = mkdtempSync(join(tmpdir(), 'understudy-ui-'));
execFileSync('go', ['-C', '../../../cmd/understudyctl', 'build', '-o', dir]);
execFileSync('go', ['build', '-o', dir, './faulty', './fixture']);

/** @type {ChildProcess[]} */
const children = [];
const browser = await chromium.launch({ executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium' });
after(async () => {
  await Promise.all([browser.close(), ...children.map((child) => stop(child, 'SIGKILL'))]);
  rmSync(dir, { recursive: true, force: true });
});

/**
 * start runs a program until the tests end. VERBOSE shows its log.
 * @param {string} program
 * @param {string[]} args
 * @param {Record<string, string>} env further variables
 * @returns {ChildProcess}
 */
export function start(program, args, env = {}) {
  const stdio = ['ignore', 'pipe', process.env.VERBOSE ? 'inherit' : 'ignore'];
  const child = spawn(join(dir, program), args, { stdio, env: { ...process.env, TMPDIR: dir, ...env } });
  children.push(child);
  return child;
}

/**
 * @param {ChildProcess} child
 * @param {NodeJS.Signals} signal
 * @returns {Promise<void>}
 */
export async function stop(child, signal) {
  if (child.kill(signal)) await once(child, 'exit');
}

/**
 * printedAddresses returns the addresses in the first n lines of a program's output.
 * @param {ChildProcess} child
 * @param {number} n
 * @returns {Promise<string[]>}
 */
export async function printedAddresses(child, n) {
  const addresses = [];
  for await (const line of createInterface({ input: child.stdout })) {
    if (addresses.push(line.split(': ')[1]) === n) break;
  }
  return addresses;
}

export const dev = start('understudyctl', ['dev', '--etcd', '127.0.0.1:0', '--listen', '127.0.0.1:0']);
export const [etcd, pageURL] = await printedAddresses(dev, 2);

/**
 * startUI serves another status page, whose process a test may stop without stopping etcd.
 * @param {...string} groups
 * @returns {Promise<{ ui: ChildProcess, url: string }>}
 */
export async function startUI(...groups) {
  const ui = start('understudyctl', ['ui', ...groups, '--browse', '--etcd', etcd, '--listen', '127.0.0.1:0']);
  const [url] = await printedAddresses(ui, 1);
  return { ui, url };
}

/** @type {(program: string, args: string[], env?: Record<string, string>) => Promise<string>} */
export const run = async (program, args, env = {}) =>
  (await promisify(execFile)(join(dir, program), args, { env: { ...process.env, ...env } })).stdout;

/** @type {(...args: string[]) => Promise<string>} */
export const ctl = (...args) => run('understudyctl', [...args, '--etcd', etcd]);

/** @type {(service: string, ...args: string[]) => Promise<string>} */
export const client = (service, ...args) => run('faulty', ['-etcd', etcd, '-service', service, ...args]);

/** @type {(service: string, ...flags: string[]) => ChildProcess} */
export const serve = (service, ...flags) => start('faulty', ['-etcd', etcd, '-service', service, ...flags, 'serve']);

/**
 * startGroup starts replicas with the given names, of which the first is the primary.
 * @param {string} group
 * @param {string[]} names
 * @param {...string} flags
 * @returns {Promise<ChildProcess[]>}
 */
export async function startGroup(group, names, ...flags) {
  const replicas = [];
  for (const name of names) {
    replicas.push(serve(group, '-name', name, ...flags));
    await eventually(() => ctl('status', group, '--expect', String(replicas.length)));
  }
  return replicas;
}

/**
 * eventually repeats check until it does not throw, for up to a minute.
 * @template T
 * @param {() => Promise<T>} check
 * @returns {Promise<T>}
 */
export async function eventually(check) {
  for (const deadline = Date.now() + 60_000; ; await setTimeout(200)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

/**
 * open loads a page for the duration of a test, which fails if a script does. VERBOSE shows its
 * last text.
 * @param {import('node:test').TestContext} t
 * @param {string} url
 * @param {import('playwright-core').BrowserContextOptions} device
 * @returns {Promise<Page>}
 */
export async function open(t, url, device = desktop) {
  const page = await browser.newPage(device);
  const errors = [];
  page.on('pageerror', (error) => errors.push(error));
  t.after(async () => {
    if (process.env.VERBOSE) console.error(await page.locator('body').innerText());
    await page.close();
    if (errors.length > 0) throw errors[0];
  });
  await page.goto(url);
  return page;
}

/** @type {(page: Page, selector: string, hasText: string | RegExp) => Promise<void>} */
export const see = (page, selector, hasText) => page.locator(selector, { hasText }).first().waitFor();

/**
 * picture saves a screenshot beside the file in SCREENSHOT, if that is set.
 * @param {Page} page
 * @param {string} name
 * @returns {Promise<void>}
 */
export async function picture(page, name) {
  if (process.env.SCREENSHOT) await page.screenshot({ path: join(dirname(process.env.SCREENSHOT), `${name}.png`) });
}

/**
 * isOnScreen reports whether all of an element can be seen without scrolling.
 * @param {import('playwright-core').Locator} element
 * @returns {Promise<boolean>}
 */
export const isOnScreen = (element) => element.evaluate((e) => new Promise((resolve) => {
  new IntersectionObserver(([entry]) => resolve(entry.intersectionRatio > 0.99)).observe(e);
}));
