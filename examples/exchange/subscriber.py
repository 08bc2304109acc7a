"""Prints every trade of a market as JSON, with stock grpcio. README.md shows how to run it.

Usage: subscriber.py IP:PORT[,IP:PORT...] SYMBOL
"""

import random
import sys
import time

import grpc
from google.protobuf.json_format import MessageToJson

from exchange_pb2 import WatchTradesRequest
from exchange_pb2_grpc import ExchangeStub

Code = grpc.StatusCode
# gRPC and proxies report a broken connection with any of these. OUT_OF_RANGE is final.
RETRYABLE = {Code.UNAVAILABLE, Code.UNKNOWN, Code.INTERNAL, Code.CANCELLED, Code.ABORTED}


def follow(exchange, symbol, after=0):
    """Yields each trade once. The stream survives a failover, but not the loss of its entry replica."""
    while True:
        try:
            for trade in exchange.WatchTrades(WatchTradesRequest(symbol=symbol, after=after)):
                after = trade.number
                yield trade
        except grpc.RpcError as error:
            if error.code() not in RETRYABLE:
                raise
            print(f"{error.code().name}: reopening after trade {after}", file=sys.stderr)
        time.sleep(random.uniform(0.1, 0.5))  # so that subscribers do not all return at once


if __name__ == "__main__":
    addrs, symbol = sys.argv[1:]
    channel = grpc.insecure_channel("ipv4:" + addrs, [
        ("grpc.max_reconnect_backoff_ms", 1000),
        ("grpc.keepalive_time_ms", 10000),  # detects a frozen replica
        ("grpc.http2.ping_timeout_ms", 5000),
        ("grpc.http2.max_pings_without_data", 0),  # a subscriber sends no data
    ])
    for trade in follow(ExchangeStub(channel), symbol):
        print(MessageToJson(trade, indent=None), flush=True)
