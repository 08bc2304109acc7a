"""Executes the commands of client.go with replicas.py, or with round_robin.py."""

import asyncio
import ctypes
import json
import os
import sys
import threading
import traceback
from collections.abc import Awaitable
from typing import Any

import grpc

import round_robin
from log_pb2 import AppendRequest, Entry, FailRequest, SubscribeRequest, TakeRequest
from log_pb2_grpc import LogStub
from replicas import Cancellation, Replicas, load_tls

CODES = {code.value[0]: code for code in grpc.StatusCode}


class RoundRobin:
    """Has those methods of Replicas that the benchmark uses."""

    def __init__(self, stub_class, addresses, credentials, server_name):
        options = [*round_robin.OPTIONS, ("grpc.ssl_target_name_override", server_name)]
        self.channel = grpc.secure_channel("ipv4:" + ",".join(addresses), credentials, options)
        self.stub = stub_class(self.channel)

    def call(self, method, request, key=None):
        reply, _ = round_robin.call_with_retries(getattr(self.stub, method), request, key)
        return reply

    def subscribe(self, method, next_request):
        return round_robin.follow(lambda last: getattr(self.stub, method)(next_request(last)))

    def close(self):
        self.channel.close()


class Driver:
    client = None

    def connect(self, c):
        if self.client:
            self.client.close()
        kind = RoundRobin if c.get("roundRobin") else Replicas
        options = {"credentials": load_tls(c["tls"]), "server_name": c["serverName"]}
        if "authorization" in c:
            options["credentials"] = with_token(options["credentials"], c["authorization"])
        if "checkIntervalMs" in c:
            options["check_interval"] = c["checkIntervalMs"] / 1000
        self.client = kind(LogStub, c["addresses"], **options)

    def close(self, _):
        self.client.close()

    def append(self, c):
        request = AppendRequest(text=c["text"], padding=bytes(c.get("padding", 0)), work_ms=c.get("workMs"))
        return self.client.call("Append", request, **call_options(c))

    def fail(self, c):
        request = FailRequest(code=c.get("code"))
        if c.get("async"):
            return run_task(c, self.client.call_async("Fail", request, **call_options(c)))
        return self.client.call("Fail", request, **call_options(c))

    def fail_read(self, c: dict[str, Any]) -> Entry:
        return self.client.call("FailRead", FailRequest(), **call_options(c))

    def fail_stream(self, c: dict[str, Any]) -> None:
        list(self.client.subscribe("FailStream", lambda _: FailRequest(), **call_options(c)))

    def count_threads(self, _: dict[str, Any]) -> Entry:
        return Entry(number=threading.active_count())

    def wait_fail(self, c):
        return self.client.wait_for("Fail", FailRequest(code=c.get("code")))

    def take(self, c):
        options = call_options(c)
        if "code" in c:
            options["empty_code"] = CODES[c["code"]]
        request = TakeRequest(wait_ms=c["waitMs"], code=c.get("code"))
        if c.get("async"):
            return run_task(c, self.client.wait_for_async("Take", request, **options))
        return self.client.wait_for("Take", request, **options)

    def take_once(self, c):
        return self.client.call("Take", TakeRequest(wait_ms=c["waitMs"]))

    def subscribe(self, c):
        def next_request(last):
            return SubscribeRequest(after=last.number if last else c.get("after"))

        async def follow() -> None:
            async for entry in self.client.subscribe_async("Subscribe", next_request, **call_options(c)):
                send(subscriber=c["subscriber"], **fields(entry))

        if c.get("async"):
            return run_task(c, follow())
        for entry in self.client.subscribe("Subscribe", next_request, **call_options(c)):
            send(subscriber=c["subscriber"], **fields(entry))

    def block(self, c):
        # A function of a PyDLL keeps the interpreter's lock, so no other thread runs.
        ctypes.PyDLL(None).usleep(c["waitMs"] * 1000)


def with_token(tls: grpc.ChannelCredentials, authorization: str) -> grpc.ChannelCredentials:
    def add_token(_: grpc.AuthMetadataContext, callback: grpc.AuthMetadataPluginCallback) -> None:
        callback([("authorization", authorization)], None)

    return grpc.composite_channel_credentials(tls, grpc.metadata_call_credentials(add_token))


def call_options(command):
    options = {}
    if "timeoutMs" in command:
        options["timeout"] = command["timeoutMs"] / 1000
    if "key" in command:
        options["key"] = command["key"]
    if "token" in command:
        options["metadata"] = [("token", command["token"])]
    if "metadataKey" in command:
        options["metadata"] = [("idempotency-key", command["metadataKey"])]
    if command.get("emptyKey"):
        options["key"] = ""
    if "abortAfterMs" in command and not command.get("async"):
        options["cancellation"] = Cancellation()
        threading.Timer(command["abortAfterMs"] / 1000, options["cancellation"].cancel).start()
    return options


def run_task(command: dict[str, Any], task: Awaitable[Any]) -> Any:
    timeout = command["abortAfterMs"] / 1000 if "abortAfterMs" in command else None
    return asyncio.run(asyncio.wait_for(task, timeout))


def fields(entry):
    return {"number": entry.number, "text": entry.text, "replica": entry.replica} if entry else {}


def send(**event):
    os.write(1, (json.dumps(event) + "\n").encode())


def execute(driver, command):
    try:
        handler = getattr(driver, command["do"].replace("-", "_"))
        send(id=command["id"], **fields(handler(command)))
    except grpc.RpcError as error:
        send(id=command["id"], code=error.code().value[0], message=error.details(), key=getattr(error, "key", ""))
    except Exception:
        send(id=command["id"], error=traceback.format_exc())


if __name__ == "__main__":
    driver = Driver()
    for line in sys.stdin:
        threading.Thread(target=execute, args=(driver, json.loads(line)), daemon=True).start()
    os._exit(0)
