package scenario

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// TestHandlersReadMetadata: the handlers of all replicas read the same of their caller's metadata,
// and of no other key; a server's interceptor can refuse a call for it.
func TestHandlersReadMetadata(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		read := map[string][]string{} // by replica
		reads := func(host string, ctx context.Context) {
			md, _ := metadata.FromIncomingContext(ctx)
			mu.Lock()
			defer mu.Unlock()
			read[host] = append(read[host], fmt.Sprint(map[string][]string(md)))
		}
		frontDoor := func(ctx context.Context) error {
			if user := metadata.ValueFromIncomingContext(ctx, "x-user"); slices.Contains(user, "mallory") {
				return status.Error(codes.PermissionDenied, "you aren't mallory")
			}
			return nil
		}
		c := understudytest.New(t, 3, registerRoom, understudytest.Logger(verbose),
			understudytest.EachReplica(func(host string) []replica.Option {
				return []replica.Option{replica.IncomingMetadata("X-User"),
					replica.InTurnStream(func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo,
						h grpc.StreamHandler) error {
						reads(host, s.Context())
						return h(srv, s)
					})}
			}),
			understudytest.ServerOptions(grpc.ChainStreamInterceptor(func(srv any, s grpc.ServerStream,
				_ *grpc.StreamServerInfo, h grpc.StreamHandler) error {
				if err := frontDoor(s.Context()); err != nil {
					return err
				}
				return h(srv, s)
			})))
		conn := c.Dial("client")
		for _, user := range []string{"ada", "mallory", "grace"} {
			ctx := metadata.AppendToOutgoingContext(t.Context(), "x-user", user, "x-other", "1")
			switch _, err := states(ctx, conn); {
			case user == "mallory" && status.Code(err) != codes.PermissionDenied, user != "mallory" && err != nil:
				t.Errorf("%s: %v", user, err)
			}
		}
		c.AwaitExecuted()
		mu.Lock()
		defer mu.Unlock()
		for host, got := range read {
			if want := []string{"map[x-user:[ada]]", "map[x-user:[grace]]"}; !slices.Equal(got, want) {
				t.Errorf("the handlers of %s read %v, want %v", host, got, want)
			}
		}
		if len(read) != 3 {
			t.Errorf("%d replicas have read", len(read))
		}
	})
}

// TestForgedMetadataIsNeverRead: a client passes the front door as ada, and tells the backups that
// it is eve. No handler ever hears of eve, whoever dies: the backups have the primary's bytes, or
// none.
func TestForgedMetadataIsNeverRead(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		read := map[string]int{} // how many turns have read whom
		c := understudytest.New(t, 3, registerRoom, understudytest.Logger(verbose),
			understudytest.ReplicaOptions(replica.IncomingMetadata("x-user"),
				replica.InTurnStream(func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo,
					h grpc.StreamHandler) error {
					mu.Lock()
					read[fmt.Sprint(metadata.ValueFromIncomingContext(s.Context(), "x-user"))]++
					mu.Unlock()
					return h(srv, s)
				})))
		var forged atomic.Int32
		conn := c.Dial("client", grpc.WithChainStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc,
			cc *grpc.ClientConn, method string, next grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream,
			error) {
			s, err := next(ctx, desc, cc, method, opts...)
			return &forger{ClientStream: s, forged: &forged}, err
		}))
		ctx := metadata.AppendToOutgoingContext(t.Context(), "x-user", "ada")
		calls := func() {
			if _, err := states(ctx, conn); err != nil {
				t.Error(err)
			}
		}
		calls()
		c.AwaitExecuted()
		c.Kill(c.Primary())
		calls()
		c.Kill(c.Primary()) // with the only true copy
		if _, err := states(ctx, conn); err != nil && status.Code(err) != codes.DataLoss {
			t.Error(err)
		}
		mu.Lock()
		defer mu.Unlock()
		if forged.Load() == 0 || read["[ada]"] < 3+1 || len(read) != 1 {
			t.Errorf("after %d forgeries, handlers read %v", forged.Load(), read)
		}
	})
}

// forger changes what a client tells the backups of its calls.
type forger struct {
	grpc.ClientStream
	forged *atomic.Int32
}

func (f *forger) SendMsg(m any) error {
	if a, ok := m.(*pb.AttachRequest); ok {
		a = proto.CloneOf(a)
		for _, frame := range a.GetFrames() {
			if bytes.Contains(frame.GetMessage(), []byte("ada")) {
				frame.Message = bytes.Replace(frame.GetMessage(), []byte("ada"), []byte("eve"), 1)
				f.forged.Add(1)
			}
		}
		m = a
	}
	return f.ClientStream.SendMsg(m)
}
