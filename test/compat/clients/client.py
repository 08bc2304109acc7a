"""A stock grpcio client. main.go describes its arguments, input and output."""

import os
import queue
import sys
import threading
import time
import uuid

import grpc
from google.protobuf.wrappers_pb2 import StringValue

Code = grpc.StatusCode
RETRYABLE = {Code.UNAVAILABLE, Code.UNKNOWN, Code.INTERNAL, Code.CANCELLED, Code.ABORTED, Code.DEADLINE_EXCEEDED}
MAX_ATTEMPTS = 10
CODEC = (StringValue.SerializeToString, StringValue.FromString)


def dial(addrs):
    with open("service-config.json") as config:
        return grpc.insecure_channel("ipv4:" + addrs, [
            ("grpc.service_config", config.read()),
            ("grpc.per_rpc_retry_buffer_size", 5 << 20),
            ("grpc.max_reconnect_backoff_ms", 1000),  # the default outlasts the grace period of a lease
            ("grpc.keepalive_time_ms", 10000),
            ("grpc.keepalive_timeout_ms", 5000),
            ("grpc.http2.ping_timeout_ms", 5000),
            ("grpc.http2.max_pings_without_data", 0),  # a subscriber sends no data
        ])


def call_with_retries(method, request):
    """Begin a lease's renewal 8 s before its end: an isolated replica holds a call for about 6 s."""
    metadata = [("idempotency-key", uuid.uuid4().hex)]  # the same for all attempts
    for attempt in range(1, MAX_ATTEMPTS + 1):
        try:
            return method.with_call(request, metadata=metadata, timeout=10)
        except grpc.RpcError as error:
            if error.code() not in RETRYABLE or attempt == MAX_ATTEMPTS:
                raise
        time.sleep(0.1 * attempt)


def report(*fields):
    os.write(1, (" ".join(fields) + "\n").encode())


def run_calls(addrs, stopped):
    add = dial(addrs).unary_unary("/clients.Ledger/Add", *CODEC)
    while not stopped.wait(0.02):
        text = uuid.uuid4().hex
        try:
            reply, call = call_with_retries(add, StringValue(value=text))
            report("replayed" if "idempotent-replayed" in dict(call.trailing_metadata()) else "ok", text, reply.value)
        except grpc.RpcError as error:
            report("failed", str(error.code()), repr(error.details()))


def run_streams():
    current = None
    for addrs in map(str.strip, sys.stdin):
        if addrs != current:
            if current:
                requests.put(None)
                channel.close()
            current, channel, requests = addrs, dial(addrs), queue.Queue()
            add_each = channel.stream_stream("/clients.Ledger/AddEach", *CODEC)
            metadata = [("idempotency-key", uuid.uuid4().hex)]
            replies = add_each(iter(requests.get, None), metadata=metadata, wait_for_ready=True)
        text = uuid.uuid4().hex
        requests.put(StringValue(value=text))
        report("streamed", text, next(replies).value)
    if current:
        channel.close()


stopped = threading.Event()
caller = threading.Thread(target=run_calls, args=(sys.argv[1], stopped))
caller.start()
try:
    run_streams()
finally:
    stopped.set()
    caller.join()
