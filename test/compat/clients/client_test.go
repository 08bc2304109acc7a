//go:build unix

package clients

import (
	"bufio"
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/test/harness/stock"
)

var retryable = []codes.Code{
	codes.Unavailable, codes.Unknown, codes.Internal, codes.Canceled, codes.Aborted, codes.DeadlineExceeded,
}

const maxAttempts = 10

// dial returns a stock grpc-go connection to comma-separated addresses.
func dial(addrs string, opts ...grpc.DialOption) (*grpc.ClientConn, error) {
	var state resolver.State
	for addr := range strings.SplitSeq(addrs, ",") {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: addr})
	}
	replicas := manual.NewBuilderWithScheme("replicas")
	replicas.InitialState(state)
	reconnect := backoff.DefaultConfig
	reconnect.MaxDelay = time.Second // the default outlasts the grace period of a lease
	return grpc.NewClient("replicas:///localhost", append([]grpc.DialOption{
		grpc.WithResolvers(replicas),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultServiceConfig(stock.ServiceConfig),
		grpc.WithDefaultCallOptions(grpc.MaxRetryRPCBufferSize(5 << 20)),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: 5 * time.Second}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		grpc.WithUnaryInterceptor(callWithRetries),
	}, opts...)...)
}

// A callError is an error of callWithRetries. Whatever its code, an earlier attempt may have been
// executed, so repeat the call only with Key as its idempotency-key metadata.
type callError struct {
	Key string
	err error
}

func (e *callError) Error() string              { return e.err.Error() }
func (e *callError) GRPCStatus() *status.Status { return status.Convert(e.err) }

// callWithRetries sends all attempts of a call with the same idempotency key, which is that of ctx
// or a new one. Begin a lease's renewal 8 s before its end: an isolated replica holds a call for
// about 6 s.
func callWithRetries(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	key := rand.Text()
	if md, _ := metadata.FromOutgoingContext(ctx); len(md["idempotency-key"]) > 0 {
		key = md["idempotency-key"][0]
	} else {
		ctx = metadata.AppendToOutgoingContext(ctx, "idempotency-key", key)
	}

	for attempt := 1; ; attempt++ {
		attemptCtx, cancel := context.WithTimeout(ctx, 10*time.Second)
		err := invoke(attemptCtx, method, req, reply, conn, opts...)
		cancel()
		if err == nil {
			return nil
		}
		if !slices.Contains(retryable, status.Code(err)) || attempt == maxAttempts {
			return &callError{Key: key, err: err}
		}
		select {
		case <-time.After(time.Duration(attempt) * 100 * time.Millisecond):
		case <-ctx.Done():
			return &callError{Key: key, err: err}
		}
	}
}

func runClient(addrs string) error {
	conn, err := dial(addrs)
	if err != nil {
		return err
	}
	defer conn.Close()
	stopped := make(chan error, 1)
	go func() { stopped <- runStreams() }()
	for {
		select {
		case err := <-stopped:
			return err
		case <-time.After(20 * time.Millisecond):
		}
		var trailer metadata.MD
		req := wrapperspb.String(rand.Text())
		reply := new(wrapperspb.StringValue)
		switch err := conn.Invoke(context.Background(), "/clients.Ledger/Add", req, reply, grpc.Trailer(&trailer)); {
		case err != nil:
			fmt.Printf("failed %q\n", err)
		case len(trailer["idempotent-replayed"]) > 0:
			fmt.Println("replayed", req.Value, reply.Value)
		default:
			fmt.Println("ok", req.Value, reply.Value)
		}
	}
}

func runStreams() error {
	var current string
	var stream grpc.ClientStream
	for in := bufio.NewScanner(os.Stdin); in.Scan(); {
		if in.Text() != current {
			current = in.Text()
			conn, err := dial(current)
			if err != nil {
				return err
			}
			defer conn.Close()
			desc := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
			ctx := metadata.AppendToOutgoingContext(context.Background(), "idempotency-key", rand.Text())
			if stream, err = conn.NewStream(ctx, desc, "/clients.Ledger/AddEach"); err != nil {
				return err
			}
		}
		req := wrapperspb.String(rand.Text())
		reply := new(wrapperspb.StringValue)
		_ = stream.SendMsg(req) // RecvMsg returns the status
		if err := stream.RecvMsg(reply); err != nil {
			return err
		}
		fmt.Println("streamed", req.Value, reply.Value)
	}
	return nil
}
