package stock

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

var oversizedDesc = testservice.Describe("stock.Oversized",
	testservice.Unary("Write", (*ledger).inflate),
	testservice.Unary("Read", (*ledger).inflate).ReadOnly(),
	testservice.Streaming[*ledger, text, text]("WriteEach", true, true, each((*ledger).inflate)),
	testservice.Streaming[*ledger, text, text]("ReadEach", true, true, each((*ledger).inflate)).ReadOnly())

// inflate fails with a large part. A request such as "trailer 100" names the part and its bytes.
func (*ledger) inflate(ctx context.Context, in text) (text, error) {
	part, number, _ := strings.Cut(in.Value, " ")
	size, _ := strconv.Atoi(number)
	filler := strings.Repeat("x", size)

	switch part {
	case "message":
		return nil, status.Error(codes.NotFound, filler)
	case "detail":
		s, _ := status.New(codes.NotFound, "").WithDetails(wrapperspb.String(filler))
		return nil, s.Err()
	case "header":
		_ = grpc.SetHeader(ctx, metadata.Pairs("filler", filler))
	case "trailer":
		_ = grpc.SetTrailer(ctx, metadata.Pairs("filler", filler))
	}
	return nil, status.Error(codes.NotFound, "small")
}

// A response that gRPC cannot carry would break a connection that other calls share, at each retry.
func TestOversizedStatusOrMetadataFailsOnlyItsCall(t *testing.T) {
	const undeliverable = 17 << 20
	cases := []struct {
		part        string
		size        int
		code        codes.Code
		isShortened bool
	}{
		{"message", 1<<20 - 6, codes.NotFound, false}, // the encoded status has exactly 1 MiB
		{"message", 1<<20 - 5, codes.NotFound, true},
		{"message", undeliverable, codes.NotFound, true},
		{"detail", undeliverable, codes.NotFound, true},
		{"header", undeliverable, codes.Internal, false},
		{"trailer", undeliverable, codes.Internal, false},
	}

	for _, client := range []string{"library", "stock"} {
		for _, method := range []string{"Write", "Read", "WriteEach", "ReadEach"} {
			t.Run(client+"/"+method, func(t *testing.T) {
				run(t, func(t *testing.T) {
					conn, opened := dialOversized(t, client)
					bystander := open(t, conn, "/stock.Ledger/AddEach")
					expect(t, exchange(bystander, "before"), "1")
					before := opened.Load()

					for _, c := range cases {
						if c.part == "header" && isStreaming(method) { // it travels as a message
							continue
						}

						s := failureOf(t, conn, method, fmt.Sprint(c.part, " ", c.size))
						isShortened := strings.Contains(s.Message(), "shortened")
						if s.Code() != c.code || isShortened != c.isShortened {
							t.Errorf("%s of %d bytes: got %v, shortened: %v", c.part, c.size, s.Code(), isShortened)
						}
					}

					expect(t, exchange(bystander, "after"), "2")
					if opened.Load() != before {
						t.Error("another stream on the connection had to resume")
					}
				})
			})
		}
	}
}

// dialOversized starts a group, and connects a library client, or a stock client to a backup.
// opened counts the RPCs of the method AddEach at all replicas.
func dialOversized(t *testing.T, client string) (_ *grpc.ClientConn, opened *atomic.Int64) {
	opened = new(atomic.Int64)
	count := func(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
		if info.FullMethod == "/stock.Ledger/AddEach" {
			opened.Add(1)
		}
		return next(srv, ss)
	}
	register := func(s grpc.ServiceRegistrar) replica.Snapshotter {
		s.RegisterService(&oversizedDesc, new(ledger))
		return registerLedger(s)
	}

	c := understudytest.New(t, 2, register, understudytest.Level(understudy.Stable),
		understudytest.ServerOptions(grpc.ChainStreamInterceptor(count)),
		understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)))
	if client == "stock" {
		return c.DialStock("client", []int{1}), opened
	}
	return c.Dial("client"), opened
}

func isStreaming(method string) bool { return strings.HasSuffix(method, "Each") }

// failureOf returns the status of a call of the service Oversized.
func failureOf(t *testing.T, conn *grpc.ClientConn, method, in string) *status.Status {
	name := "/stock.Oversized/" + method
	if !isStreaming(method) {
		return status.Convert(conn.Invoke(t.Context(), name, wrapperspb.String(in), new(wrapperspb.StringValue)))
	}

	stream := open(t, conn, name)
	_ = testservice.Send(stream, in) // Receive returns the status
	_, err := testservice.Receive(stream)
	return status.Convert(err)
}
