// Executes the commands of client.go with replicas.ts, or with round_robin.js.
import { EventEmitter, once } from 'node:events';
import { createInterface } from 'node:readline';
import grpc from '@grpc/grpc-js';
import { loadSync } from '@grpc/proto-loader';
import { Replicas, UnknownOutcomeError, loadTls } from './replicas.ts';
import roundRobin from './round_robin.js';

const definition = loadSync(`${import.meta.dirname}/log.proto`, { longs: Number, defaults: true });
const { Log } = grpc.loadPackageDefinition(definition).stock;

// RoundRobin has those methods of Replicas that the benchmark uses.
class RoundRobin {
  constructor({ addresses, credentials, serverName }) {
    const options = { 'grpc.ssl_target_name_override': serverName };
    this.stub = roundRobin.dial(Log, `ipv4:${addresses.join(',')}`, credentials, options);
  }

  async call(method, request, { key }) {
    const { reply } = await roundRobin.callWithRetries(this.stub[method.originalName].bind(this.stub), request, key);
    return reply;
  }

  subscribe(method, nextRequest) {
    return roundRobin.follow((last) => this.stub[method.originalName](nextRequest(last)));
  }

  close() {
    this.stub.close();
  }
}

let client;
// Its event tick follows each tick of the client's timer, which has the same interval.
const clock = new EventEmitter();
let ticker;
let log = console.warn;

const commands = {
  connect({ addresses, tls, serverName, roundRobin, authorization, checkIntervalMs }) {
    client?.close();
    const Client = roundRobin ? RoundRobin : Replicas;
    const credentials = authorization ? withToken(loadTls(tls), authorization) : loadTls(tls);
    client = new Client({ addresses, credentials, serverName, checkIntervalMs, log: (line) => log(line) });
    clearInterval(ticker);
    ticker = setInterval(() => clock.emit('tick'), checkIntervalMs ?? 250);
  },

  close() {
    client.close();
  },

  append({ text, padding = 0, workMs }, options) {
    return client.call(Log.service.Append, { text, padding: Buffer.alloc(padding), workMs }, options);
  },

  fail({ code }, options) {
    return client.call(Log.service.Fail, { code }, options);
  },

  'fail-read'(_, options) {
    return client.call(Log.service.FailRead, {}, options);
  },

  async 'fail-stream'(_, options) {
    await Array.fromAsync(client.subscribe(Log.service.FailStream, () => ({}), options));
  },

  'break-log'() {
    log = () => {
      throw new Error('the log is broken');
    };
  },

  'wait-fail'({ code }, options) {
    return client.waitFor(Log.service.Fail, { code }, options);
  },

  take({ waitMs, code }, options) {
    return client.waitFor(Log.service.Take, { waitMs, code }, { ...options, emptyCode: code });
  },

  'take-once'({ waitMs }, options) {
    return client.call(Log.service.Take, { waitMs }, options);
  },

  async subscribe({ subscriber, after = 0 }, options) {
    const nextRequest = (last) => ({ after: last?.number ?? after });
    for await (const entry of client.subscribe(Log.service.Subscribe, nextRequest, options)) {
      send({ subscriber, ...entry });
    }
  },

  async 'abort-reading'() {
    const controller = new AbortController();
    let number = 0;
    const entries = client.subscribe(Log.service.Subscribe, () => ({}), { signal: controller.signal });
    try {
      for await (const _ of entries) {
        number++;
        // The stream buffers further entries during this call.
        await client.call(Log.service.Append, { text: `read ${number}` });
        controller.abort();
      }
    } catch (error) {
      if (error !== controller.signal.reason) {
        throw error;
      }
    }
    return { number };
  },

  async block({ waitMs }) {
    // This is the worst moment: the client has started a health check, but has not sent it yet.
    await once(clock, 'tick');
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, waitMs);
  },
};

function withToken(tls, authorization) {
  const token = grpc.credentials.createFromMetadataGenerator((_, callback) => {
    const metadata = new grpc.Metadata();
    metadata.set('authorization', authorization);
    callback(null, metadata);
  });
  return grpc.credentials.combineChannelCredentials(tls, token);
}

function callOptions({ timeoutMs, key, token, metadataKey, abortAfterMs, emptyKey }) {
  const options = { timeoutMs, key: emptyKey ? '' : key };
  if (token) {
    options.metadata = new grpc.Metadata();
    options.metadata.set('token', token);
  }
  if (metadataKey) {
    options.metadata = new grpc.Metadata();
    options.metadata.set('idempotency-key', metadataKey);
  }
  if (abortAfterMs) {
    options.signal = AbortSignal.timeout(abortAfterMs);
  }
  return options;
}

function send(event) {
  console.log(JSON.stringify(event));
}

async function execute(command) {
  const { id } = command;
  try {
    send({ id, ...(await commands[command.do](command, callOptions(command))) });
  } catch (error) {
    if (error instanceof UnknownOutcomeError || error.metadata) {
      send({ id, code: error.code, message: error.message, key: error.key });
    } else {
      send({ id, error: error.stack });
    }
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  void execute(JSON.parse(line));
}
process.exit();
