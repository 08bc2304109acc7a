"""Round robin with stock grpcio, for replicas behind a proxy or behind one name.

If each replica has an address of its own, examples/python/replicas.py leaves a frozen one much sooner.
"""

import random
import time
import uuid
from pathlib import Path

import grpc

Code = grpc.StatusCode
RETRYABLE = {Code.UNAVAILABLE, Code.UNKNOWN, Code.INTERNAL, Code.CANCELLED, Code.ABORTED, Code.DEADLINE_EXCEEDED}
MAX_ATTEMPTS = 10

OPTIONS = [
    ("grpc.service_config", Path(__file__).with_name("service-config.json").read_text()),
    ("grpc.per_rpc_retry_buffer_size", 5 << 20),
    ("grpc.max_reconnect_backoff_ms", 1000),  # the default outlasts the grace period of a lease
    ("grpc.keepalive_time_ms", 10000),
    ("grpc.keepalive_timeout_ms", 5000),
    ("grpc.http2.ping_timeout_ms", 5000),
    ("grpc.http2.max_pings_without_data", 0),  # a subscriber sends no data
]


def call_with_retries(method, request, key=None):
    """After any error the call may have been executed, so repeat it only with that error's key.

    Begin a lease's renewal 8 s before its end: an isolated replica holds a call for about 6 s.
    """
    key = key or uuid.uuid4().hex
    metadata = [("idempotency-key", key)]  # the same for all attempts
    for attempt in range(1, MAX_ATTEMPTS + 1):
        try:
            return method.with_call(request, metadata=metadata, timeout=10)
        except grpc.RpcError as error:
            if error.code() not in RETRYABLE or attempt == MAX_ATTEMPTS:
                error.key = key
                raise
        time.sleep(0.1 * attempt)


def follow(open_stream):
    """Yields the messages of a live read. open_stream(last) opens the stream after the message last."""
    last = None
    while True:
        try:
            for last in open_stream(last):
                yield last
            return
        except grpc.RpcError as error:
            if error.code() not in RETRYABLE:
                raise
        time.sleep(random.uniform(0.1, 0.5))  # so that subscribers do not all return at once
