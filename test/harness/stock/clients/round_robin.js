// Round robin with stock grpc-js, for replicas behind a proxy or behind one name. If each replica
// has an address of its own, examples/node/replicas.ts leaves a frozen one much sooner.
const { randomUUID } = require('node:crypto');
const { once } = require('node:events');
const { readFileSync } = require('node:fs');
const { join } = require('node:path');
const { setTimeout: sleep } = require('node:timers/promises');
const grpc = require('@grpc/grpc-js');

const retryable = ['UNAVAILABLE', 'UNKNOWN', 'INTERNAL', 'CANCELLED', 'ABORTED', 'DEADLINE_EXCEEDED'];
const maxAttempts = 10;

function dial(Stub, target, credentials, options) {
  return new Stub(target, credentials, {
    'grpc.service_config': readFileSync(join(__dirname, 'service-config.json'), 'utf8'),
    'grpc.per_rpc_retry_buffer_size': 5 << 20,
    'grpc.max_reconnect_backoff_ms': 1000, // the default outlasts the grace period of a lease
    'grpc.keepalive_time_ms': 10000,
    'grpc.keepalive_timeout_ms': 5000,
    ...options,
  });
}

// After any error the call may have been executed, so repeat it only with that error's key.
// Begin a lease's renewal 8 s before its end: an isolated replica holds a call for about 6 s.
async function callWithRetries(method, request, key = randomUUID()) {
  const metadata = new grpc.Metadata();
  metadata.set('idempotency-key', key); // the same for all attempts
  for (let attempt = 1; ; attempt++) {
    let error, reply;
    const call = method(request, metadata, { deadline: Date.now() + 10000 }, (...args) => ([error, reply] = args));
    const [status] = await once(call, 'status');
    if (!error) return { reply, trailer: status.metadata };
    if (!retryable.includes(grpc.status[error.code]) || attempt === maxAttempts) throw Object.assign(error, { key });
    await sleep(100 * attempt);
  }
}

// Yields the messages of a live read. open(last) opens the stream after the message last.
async function* follow(open) {
  let last;
  for (;;) {
    const stream = open(last).on('error', () => {}); // the loop throws the error
    try {
      for await (last of stream) yield last;
      return;
    } catch (error) {
      if (!retryable.includes(grpc.status[error.code])) throw error;
    } finally {
      stream.cancel();
    }
    await sleep(100 + 400 * Math.random()); // so that subscribers do not all return at once
  }
}

module.exports = { callWithRetries, dial, follow };
