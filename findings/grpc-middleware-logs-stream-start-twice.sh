#!/usr/bin/env bash
# gRPC allows one goroutine to send on a stream while another receives. The logging interceptor of
# go-grpc-middleware 2.3.4 logs "started call" after the first of these operations, and remembers
# that in a field without a lock. With the default events, a full-duplex stream therefore has a data
# race, and can log its start twice. Without the event StartCall, nothing writes the field.
#
# The program's level function makes the two operations overlap in every run.
#
# Output seen, with grpc-go 1.85.0:
#   default: starts=2 race=yes
#   without-start: starts=0 race=no
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
cat >main.go <<'END'
package main

import (
	"context"
	"fmt"
	"log"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/logging"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/emptypb"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func echo(_ any, stream grpc.ServerStream) error {
	var m emptypb.Empty
	check(stream.RecvMsg(&m))
	return stream.SendMsg(&m)
}

func main() {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	check(err)
	go grpc.NewServer(grpc.UnknownServiceHandler(echo)).Serve(lis)

	var both sync.WaitGroup
	both.Add(2)
	opts := []logging.Option{logging.WithLevels(func(codes.Code) logging.Level {
		both.Done()
		both.Wait()
		return logging.LevelInfo
	})}
	if os.Args[1] == "without-start" {
		opts = append(opts, logging.WithLogOnEvents(logging.PayloadSent, logging.PayloadReceived, logging.FinishCall))
	}
	var starts atomic.Int32
	logger := logging.LoggerFunc(func(_ context.Context, _ logging.Level, msg string, _ ...any) {
		time.Sleep(100 * time.Millisecond) // a slow log; the counter must not order the goroutines
		if msg == "started call" {
			starts.Add(1)
		}
	})
	conn, err := grpc.NewClient(lis.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStreamInterceptor(logging.StreamClientInterceptor(logger, opts...)))
	check(err)
	desc := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
	stream, err := conn.NewStream(context.Background(), desc, "/example.Echo/Echo")
	check(err)
	var sender sync.WaitGroup
	sender.Go(func() { check(stream.SendMsg(new(emptypb.Empty))) })
	check(stream.RecvMsg(new(emptypb.Empty)))
	sender.Wait()
	fmt.Print(starts.Load())
}
END
go mod init example 2>/dev/null
go mod edit -require github.com/grpc-ecosystem/go-grpc-middleware/v2@v2.3.4 \
	-require google.golang.org/grpc@v1.85.0 -require google.golang.org/protobuf@v1.36.12
CGO_ENABLED=1 go build -race -mod=mod -o duplex . 2>/dev/null
for events in default without-start; do
	starts=$(GORACE=exitcode=0 ./duplex $events 2>report)
	race=no
	if grep -q 'logging.(\*reporter)' report; then
		race=yes
	fi
	echo "$events: starts=$starts race=$race"
done | tee output
diff output - <<'END'
default: starts=2 race=yes
without-start: starts=0 race=no
END
