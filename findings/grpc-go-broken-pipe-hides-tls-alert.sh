#!/usr/bin/env bash
# grpc-go 1.85.0, on Linux: with TLS 1.3, a client's handshake ends before the server has checked
# the client's certificate. If the server rejects it and closes before the client has written its
# HTTP/2 preface, the call fails with "broken pipe", although the alert that names the cause has
# arrived. Which of the two errors a client gets depends on scheduling, so this script fixes the
# order. With TLS 1.2 the same late client gets an alert.
#
# Output seen:
#   TLS 1.2: alert=true broken_pipe=false
#   TLS 1.3: alert=false broken_pipe=true
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cat >main.go <<'GO'
package main

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"net"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health/grpc_health_v1"
)

// notifying calls onClose after the server has closed a connection.
type notifying struct {
	net.Listener
	onClose func()
}

func (l notifying) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return notifyingConn{conn, l.onClose}, err
}

type notifyingConn struct {
	net.Conn
	onClose func()
}

func (c notifyingConn) Close() error {
	defer c.onClose()
	return c.Conn.Close()
}

// late continues after its handshake only when the server has closed, as a busy client may.
type late struct {
	credentials.TransportCredentials
	closed <-chan struct{}
}

func (c late) ClientHandshake(ctx context.Context, name string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := c.TransportCredentials.ClientHandshake(ctx, name, raw)
	<-c.closed
	return conn, info, err
}

func callWithoutCertificate(version uint16) error {
	public, private, err := ed25519.GenerateKey(rand.Reader)
	check(err)
	template := &x509.Certificate{DNSNames: []string{"server"}, NotAfter: time.Now().Add(time.Hour)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	check(err)
	cert, err := x509.ParseCertificate(der)
	check(err)
	cas := x509.NewCertPool()
	cas.AddCert(cert)

	server := grpc.NewServer(grpc.Creds(credentials.NewTLS(&tls.Config{
		Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: private}},
		ClientAuth:   tls.RequireAndVerifyClientCert,
		ClientCAs:    cas,
	})))
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	check(err)
	closed := make(chan struct{})
	go server.Serve(notifying{lis, sync.OnceFunc(func() { close(closed) })})

	creds := credentials.NewTLS(&tls.Config{RootCAs: cas, ServerName: "server", MaxVersion: version})
	conn, err := grpc.NewClient(lis.Addr().String(), grpc.WithTransportCredentials(late{creds, closed}))
	check(err)
	defer conn.Close()
	_, err = grpc_health_v1.NewHealthClient(conn).Check(context.Background(), nil)
	return err
}

func main() {
	for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
		message := fmt.Sprint(callWithoutCertificate(version))
		fmt.Printf("%s: alert=%v broken_pipe=%v\n", tls.VersionName(version),
			strings.Contains(message, "remote error: tls:"), strings.Contains(message, "broken pipe"))
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
GO

go mod init example.com/finding 2>/dev/null
go get google.golang.org/grpc@v1.85.0 google.golang.org/protobuf@v1.36.12 \
	golang.org/x/net@v0.62.0 golang.org/x/sys@v0.49.0 golang.org/x/text@v0.43.0
got=$(go run -mod=mod .)
echo "$got"
[ "$got" = "TLS 1.2: alert=true broken_pipe=false
TLS 1.3: alert=false broken_pipe=true" ]
