// Opens the status page as a deployment does: with an observer's certificate, and on Kubernetes.
import { execFileSync } from 'node:child_process';
import { delimiter, join } from 'node:path';
import { test } from 'node:test';
import { ctl, dir, etcd, eventually, open, picture, printedAddresses, run, see, start, stop } from './deployment.mjs';

/** @import { ChildProcess } from 'node:child_process' */

execFileSync('go', ['-C', '../../../examples', 'build', '-o', join(dir, 'greeter'), './kubernetes']);
execFileSync('go', ['build', '-o', dir, '../../harness/cmd/etcd']);

/** @type {(name: string, flags: string[], env?: Record<string, string>) => ChildProcess} */
const serveGreeter = (name, flags, env) => start('greeter', ['-name', name, '-in-memory', '-drain-delay', '1ms',
  ...['-listen', '-peers', '-monitoring'].flatMap((port) => [port, '127.0.0.1:0']), ...flags], env);

/**
 * servePage returns the address of the greeter on a new status page.
 * @param {string[]} flags
 * @param {Record<string, string>} [env]
 * @returns {Promise<string>}
 */
async function servePage(flags, env) {
  const ui = start('understudyctl', ['ui', '--browse', '--listen', '127.0.0.1:0', ...flags], env);
  const [url] = await printedAddresses(ui, 1);
  return `${url}#greeter`;
}

test('an observer sees the status of a group with TLS, and no rows', async (t) => {
  await run('fixture', ['certificates', dir, 'greeter']);
  await ctl('create', 'greeter');
  const replicas = ['a', 'b'].map((name) => serveGreeter(name, ['-etcd', etcd, '-tls', join(dir, 'replica')]));
  t.after(() => Promise.all(replicas.map((replica) => stop(replica, 'SIGKILL'))));

  const page = await open(t, await servePage(['--etcd', etcd, '--tls', join(dir, 'observer')]));
  await see(page, '#heading', /healthy.*2 of 2/);
  await see(page, '[aria-label=Replicas] tr', /primaryready/);
  await page.getByRole('link', { name: 'Tables' }).click();
  await see(page, '#tables .notice', /operator/);
  await picture(page, 'observer');

  await page.goto(await servePage(['--etcd', etcd]));
  await see(page, '.notice', 'using plaintext because --tls is not set');
  await see(page, '#heading', 'unknown');
});

test('the page follows a group on Kubernetes through a failover', async (t) => {
  const tools = execFileSync('../../../tools/conda.sh', ['kubernetes-server=1.34.3'], { encoding: 'utf8' }).trim();
  const server = start('fixture', ['kubernetes'], { PATH: [dir, tools, process.env.PATH].join(delimiter) });
  t.after(() => stop(server, 'SIGINT')); // it then ends its own processes
  const [KUBECONFIG] = await printedAddresses(server, 1);
  const store = ['--kubernetes', 'default'];
  /** @type {(...args: string[]) => Promise<string>} */
  const kubernetesCtl = (...args) => run('understudyctl', [...args, ...store], { KUBECONFIG });

  await eventually(() => kubernetesCtl('create', 'greeter'));
  const replicas = Object.fromEntries(['a', 'b'].map((name) =>
    [name, serveGreeter(name, [...store, '-insecure'], { KUBECONFIG })]));
  const page = await open(t, await servePage(store, { KUBECONFIG }));
  await see(page, '#groups a.healthy', /^greeter.*2\/2$/);
  await kubernetesCtl('call', 'greeter', 'SayHello', '{"name": "BTC/USD"}');

  const { Primary: primary } = JSON.parse(await kubernetesCtl('status', 'greeter', '--output', 'json'));
  await stop(replicas[primary], 'SIGKILL');
  await see(page, 'li.failover', `took over from ${primary}`);
  await see(page, '#heading', /degraded.*1 of 2/);
  await picture(page, 'kubernetes');

  await page.getByRole('link', { name: 'Tables' }).click();
  await page.getByRole('link', { name: 'counts' }).click();
  await see(page, '#rows tr', 'BTC/USD"1"');
});
