#!/usr/bin/env bash
# etcd client 3.7.3: no form of host:port reaches an IPv6 address with a zone. The client puts the
# endpoint into a URL without escaping it, so the form of package net is an error. The escaped form
# is accepted, but reaches the dialer still escaped, and names another interface. Only a URL works.
#
# Output seen:
#   [fe80::1%eth0]:2379 -> invalid URL escape
#   [fe80::1%25eth0]:2379 -> [fe80::1%25eth0]:2379
#   http://[fe80::1%25eth0]:2379 -> [fe80::1%eth0]:2379
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cat >main.go <<'GO'
package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

// dialed returns the address that the client passes to its dialer.
func dialed(endpoint string) string {
	addrs := make(chan string, 100)
	dial := func(_ context.Context, addr string) (net.Conn, error) {
		addrs <- addr
		return nil, errors.New("not dialing")
	}

	client, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, Logger: zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithContextDialer(dial)}})
	if err != nil && strings.Contains(err.Error(), "invalid URL escape") {
		return "invalid URL escape"
	}
	if err != nil {
		return "error " + err.Error()
	}
	defer client.Close()

	client.ActiveConnection().Connect()
	select {
	case addr := <-addrs:
		return addr
	case <-time.After(5 * time.Second):
		return "nothing"
	}
}

func main() {
	for _, e := range []string{"[fe80::1%eth0]:2379", "[fe80::1%25eth0]:2379", "http://[fe80::1%25eth0]:2379"} {
		fmt.Println(e, "->", dialed(e))
	}
}
GO

go mod init example.com/finding 2>/dev/null
go get go.etcd.io/etcd/client/v3@v3.7.3 google.golang.org/grpc@v1.85.0 google.golang.org/protobuf@v1.36.12 \
	golang.org/x/net@v0.61.0 golang.org/x/sys@v0.49.0 golang.org/x/text@v0.43.0
got=$(go run -mod=mod .)
echo "$got"
[ "$got" = "[fe80::1%eth0]:2379 -> invalid URL escape
[fe80::1%25eth0]:2379 -> [fe80::1%25eth0]:2379
http://[fe80::1%25eth0]:2379 -> [fe80::1%eth0]:2379" ]
