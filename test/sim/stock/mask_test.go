package stock

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

var errMasked = status.Error(codes.Internal, "masked")

func maskUnary(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	reply, err := next(ctx, req)
	if err != nil {
		return nil, errMasked
	}
	return reply, nil
}

func maskStream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	err := next(srv, ss)
	if err != nil && strings.HasPrefix(info.FullMethod, "/stock.Ledger/") {
		return errMasked
	}
	return err
}

// behindMasks runs test on groups whose interceptors mask all errors, before and after the
// library's.
func behindMasks(t *testing.T, test func(*testing.T, *understudytest.Cluster)) {
	t.Parallel()
	for name, masks := range map[string][]grpc.ServerOption{
		"first": {grpc.UnaryInterceptor(maskUnary), grpc.StreamInterceptor(maskStream)},
		"later": {grpc.ChainUnaryInterceptor(maskUnary), grpc.ChainStreamInterceptor(maskStream)},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T) {
				test(t, newBareLedgers(t, withOptions(replica.WithMemoryLimit(16<<20)),
					understudytest.ServerOptions(masks...)))
			})
		})
	}
}

// isShed reports whether err has the code and the detail of a call that the library has shed.
func isShed(err error) bool {
	hasInfo := slices.ContainsFunc(status.Convert(err).Details(), func(detail any) bool {
		info, ok := detail.(*errdetails.ErrorInfo)
		return ok && info.GetDomain() == "understudy"
	})
	return hasInfo && status.Code(err) == codes.ResourceExhausted
}

// wantSomeShed fails the test unless some of the errors, and all that are not nil, are from
// shedding.
func wantSomeShed(t *testing.T, what string, errs []error) {
	t.Helper()
	if !slices.ContainsFunc(errs, isShed) {
		t.Errorf("%s: no call was shed", what)
	}
	for _, err := range errs {
		if err != nil && status.Code(err) != codes.ResourceExhausted {
			t.Fatalf("%s: got %v, want ResourceExhausted", what, err)
		}
	}
}

// The writes queue behind a slow one, until they exceed their share of the entry replica's memory.
func TestSheddingOfADeterministicWritePassesAMask(t *testing.T) {
	behindMasks(t, func(t *testing.T, c *understudytest.Cluster) {
		conn := c.DialStock("stock", []int{1})
		slow := async(func() string { return call(conn, "Add", "slow") })
		time.Sleep(time.Second / 10)

		const calls = 60
		ctx := withMetadata("padding", strings.Repeat("x", 256<<10))
		results := make(chan error)
		for range calls {
			go func() { results <- conn.Invoke(ctx, "/stock.Ledger/Add", new(emptypb.Empty), new(emptypb.Empty)) }()
		}
		var errs []error
		for range calls {
			errs = append(errs, <-results)
		}
		<-slow
		wantSomeShed(t, "writes", errs)
	})
}

func TestSheddingOfAStreamPassesAMask(t *testing.T) {
	behindMasks(t, func(t *testing.T, c *understudytest.Cluster) {
		desc := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
		padding := strings.Repeat("x", 256<<10)
		for name, conn := range map[string]*grpc.ClientConn{
			"library": c.Dial("library"), "stock": c.DialStock("stock", []int{1}),
		} {
			for _, method := range []string{"/stock.Ledger/CountEach", "/stock.Ledger/AddEach"} {
				ctx, cancel := context.WithCancel(withMetadata("padding", padding))
				var errs []error
				for len(errs) < 100 && !slices.ContainsFunc(errs, isShed) {
					stream, err := conn.NewStream(ctx, desc, method)
					if err == nil {
						_ = testservice.Send(stream, "") // Receive returns the status
						_, err = testservice.Receive(stream)
					}
					errs = append(errs, err)
				}
				cancel()
				wantSomeShed(t, name+" "+method, errs)
				time.Sleep(10 * time.Second) // frees the memory of the streams
			}
		}
	})
}

// The client would not reopen the stream at another replica after Internal.
func TestStopOfTheEntryReplicaPassesAMask(t *testing.T) {
	behindMasks(t, func(t *testing.T, c *understudytest.Cluster) {
		stream := open(t, c.DialStock("stock", []int{1}), "/stock.Ledger/AddEach")
		expect(t, exchange(stream, "a"), "1")

		ended := async(func() string { return outcome(testservice.Receive(stream)) })
		c.Stop(1)
		expect(t, <-ended, "Unavailable")
	})
}

func TestErrorOfADeterministicHandlerIsMaskedAtTheEntryReplica(t *testing.T) {
	behindMasks(t, func(t *testing.T, c *understudytest.Cluster) {
		conn := c.DialStock("stock", []int{1})
		expect(t, call(conn, "Add", "fail"), "Internal")
		expect(t, exchange(open(t, conn, "/stock.Ledger/AddEach"), "fail"), "Internal")
	})
}
