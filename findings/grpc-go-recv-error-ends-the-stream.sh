#!/usr/bin/env bash
# grpc-go 1.85.0: when a server's RecvMsg meets a request above MaxRecvMsgSize, it sends the stream's
# status itself, before it returns the error. A handler that reads ahead can then neither answer the
# earlier, valid requests nor choose its own status.
#
# Output seen: answers=0 code=ResourceExhausted
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cat >main.go <<'GO'
package main

import (
	"context"
	"fmt"
	"log"
	"net"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// readAhead reads two requests, ignores an error of the second, and answers the first.
func readAhead(_ any, stream grpc.ServerStream) error {
	first := new(wrapperspb.BytesValue)
	check(stream.RecvMsg(first))
	_ = stream.RecvMsg(new(wrapperspb.BytesValue))
	_ = stream.SendMsg(first)
	return nil
}

func main() {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	check(err)
	go grpc.NewServer(grpc.MaxRecvMsgSize(100), grpc.UnknownServiceHandler(readAhead)).Serve(lis)

	conn, err := grpc.NewClient(lis.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	check(err)
	desc := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
	stream, err := conn.NewStream(context.Background(), desc, "/echo.Echo/Each")
	check(err)
	check(stream.SendMsg(wrapperspb.Bytes(make([]byte, 10))))
	check(stream.SendMsg(wrapperspb.Bytes(make([]byte, 200))))

	for answers := 0; ; answers++ {
		if err := stream.RecvMsg(new(wrapperspb.BytesValue)); err != nil {
			fmt.Printf("answers=%d code=%v\n", answers, status.Code(err))
			return
		}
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
	golang.org/x/net@v0.61.0 golang.org/x/sys@v0.49.0 golang.org/x/text@v0.43.0
got=$(go run -mod=mod .)
echo "$got"
[ "$got" = "answers=0 code=ResourceExhausted" ]
