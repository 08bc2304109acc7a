// A stock grpc-js client with round robin. doc.go describes its arguments, input and output.
const { randomUUID } = require('node:crypto');
const { createInterface } = require('node:readline');
const { setTimeout: sleep } = require('node:timers/promises');
const grpc = require('@grpc/grpc-js');
const { loadSync } = require('@grpc/proto-loader');
const roundRobin = require('round_robin');

const { Ledger } = grpc.loadPackageDefinition(loadSync('ledger.proto')).clients;

function dial(addrs) {
  return roundRobin.dial(Ledger, `ipv4:${addrs}`, grpc.credentials.createInsecure());
}

let stopped = false;

async function runCalls(client) {
  for (; !stopped; await sleep(20)) {
    const value = randomUUID();
    try {
      const { reply, trailer } = await roundRobin.callWithRetries(client.add.bind(client), { value });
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
