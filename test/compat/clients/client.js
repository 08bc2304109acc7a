// A stock grpc-js client. main.go describes its arguments, input and output.
const { randomUUID } = require('node:crypto');
const { once } = require('node:events');
const { readFileSync } = require('node:fs');
const { createInterface } = require('node:readline');
const { setTimeout: sleep } = require('node:timers/promises');
const grpc = require('@grpc/grpc-js');
const { loadSync } = require('@grpc/proto-loader');

const { Ledger } = grpc.loadPackageDefinition(loadSync('ledger.proto')).clients;
const retryable = ['UNAVAILABLE', 'UNKNOWN', 'INTERNAL', 'CANCELLED', 'ABORTED', 'DEADLINE_EXCEEDED'];
const maxAttempts = 10;

function dial(addrs) {
  return new Ledger(`ipv4:${addrs}`, grpc.credentials.createInsecure(), {
    'grpc.service_config': readFileSync('service-config.json', 'utf8'),
    'grpc.per_rpc_retry_buffer_size': 5 << 20,
    'grpc.max_reconnect_backoff_ms': 1000, // the default outlasts the grace period of a lease
    'grpc.keepalive_time_ms': 10000,
    'grpc.keepalive_timeout_ms': 5000,
  });
}

// Begin a lease's renewal 8 s before its end: an isolated replica holds a call for about 6 s.
async function callWithRetries(method, request) {
  const metadata = new grpc.Metadata();
  metadata.set('idempotency-key', randomUUID()); // the same for all attempts
  for (let attempt = 1; ; attempt++) {
    let error, reply;
    const call = method(request, metadata, { deadline: Date.now() + 10000 }, (...args) => ([error, reply] = args));
    const [status] = await once(call, 'status');
    if (!error) return { reply, trailer: status.metadata };
    if (!retryable.includes(grpc.status[error.code]) || attempt === maxAttempts) throw error;
    await sleep(100 * attempt);
  }
}

let stopped = false;

async function runCalls(client) {
  for (; !stopped; await sleep(20)) {
    const value = randomUUID();
    try {
      const { reply, trailer } = await callWithRetries(client.add.bind(client), { value });
      console.log(trailer.get('idempotent-replayed').length ? 'replayed' : 'ok', value, reply.value);
    } catch (error) {
      console.log('failed', JSON.stringify(error.message));
    }
  }
}

async function runStreams() {
  let current, client, stream, replies;
  for await (const addrs of createInterface({ input: process.stdin })) {
    if (addrs !== current) {
      stream?.cancel();
      client?.close();
      [current, client] = [addrs, dial(addrs)];
      const metadata = new grpc.Metadata({ waitForReady: true });
      metadata.set('idempotency-key', randomUUID());
      stream = client.addEach(metadata);
      stream.on('error', () => {}); // the iterator throws it if the stream is used again
      replies = stream[Symbol.asyncIterator]();
    }
    const value = randomUUID();
    stream.write({ value });
    console.log('streamed', value, (await replies.next()).value.value);
  }
  stream?.cancel();
  stopped = true;
}

runCalls(dial(process.argv[2]));
runStreams();
