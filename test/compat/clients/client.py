"""A stock grpcio client with round robin. doc.go describes its arguments, input and output."""

import os
import queue
import sys
import threading
import uuid

import grpc
from google.protobuf.wrappers_pb2 import StringValue

from round_robin import OPTIONS, call_with_retries

CODEC = (StringValue.SerializeToString, StringValue.FromString)


def dial(addrs):
    return grpc.insecure_channel("ipv4:" + addrs, OPTIONS)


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
