// Command conformance is a client and a server for connect's conformance runner: a stock grpc-go
// client, and a stock grpc-go service, with a group of three replicas between them.
//
//	connectconformance --mode both … -- conformance client ---- conformance server
package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"

	"google.golang.org/protobuf/proto"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	programs := map[string]func(context.Context) error{"client": serveClient, "server": serveGroup}
	run := programs[os.Args[len(os.Args)-1]]
	if run == nil {
		fmt.Fprintln(os.Stderr, "usage: conformance client|server")
		os.Exit(2)
	}
	if err := run(ctx); err != nil && ctx.Err() == nil {
		fmt.Fprintln(os.Stderr, "conformance:", err)
		os.Exit(1)
	}
}

// The runner exchanges length-prefixed messages with this program over stdin and stdout.

func read(m proto.Message) error {
	var length [4]byte
	if _, err := io.ReadFull(os.Stdin, length[:]); err != nil {
		return err
	}
	b := make([]byte, binary.BigEndian.Uint32(length[:]))
	if _, err := io.ReadFull(os.Stdin, b); err != nil {
		return err
	}
	return proto.Unmarshal(b, m)
}

func write(m proto.Message) error {
	b, err := proto.Marshal(m)
	if err == nil {
		_, err = os.Stdout.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(b))), b...))
	}
	return err
}
