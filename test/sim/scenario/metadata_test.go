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

// Handlers on all replicas see the same values for the configured metadata keys, and no other keys.
// A server interceptor can reject a call based on its metadata.
func TestHandlersReadMetadata(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		read := map[string][]string{} // by replica
		recordMetadata := func(host string, ctx context.Context) {
			md, _ := metadata.FromIncomingContext(ctx)
			mu.Lock()
			defer mu.Unlock()
			read[host] = append(read[host], fmt.Sprint(map[string][]string(md)))
		}
		authenticate := func(ctx context.Context) error {
			if user := metadata.ValueFromIncomingContext(ctx, "x-user"); slices.Contains(user, "mallory") {
				return status.Error(codes.PermissionDenied, "user is not allowed")
			}
			return nil
		}
		c := newReflected(t, 3, registerRoom, understudytest.Logger(verbose),
			understudytest.EachReplica(func(host string) []replica.Option {
				return []replica.Option{replica.WithIncomingMetadata("X-User"),
					replica.WithReplicatedStreamInterceptor(func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo,
						h grpc.StreamHandler) error {
						recordMetadata(host, s.Context())
						return h(srv, s)
					})}
			}),
			understudytest.ServerOptions(grpc.ChainStreamInterceptor(func(srv any, s grpc.ServerStream,
				_ *grpc.StreamServerInfo, h grpc.StreamHandler) error {
				if err := authenticate(s.Context()); err != nil {
					return err
				}
				return h(srv, s)
			})))
		conn := c.Dial("client")
		for _, user := range []string{"ada", "mallory", "grace"} {
			ctx := metadata.AppendToOutgoingContext(t.Context(), "x-user", user, "x-other", "1")
			switch _, err := download(ctx, conn); {
			case user == "mallory" && status.Code(err) != codes.PermissionDenied, user != "mallory" && err != nil:
				t.Errorf("call as %s returned %v, want only mallory to be denied", user, err)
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
			t.Errorf("handlers ran on %d replicas, want 3", len(read))
		}
	})
}

// A client authenticates to the primary as ada but sends the backups metadata for eve. No handler
// may see eve, even after failovers: backups execute only the bytes that the primary ordered.
func TestForgedMetadataIsNeverRead(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		read := map[string]int{} // number of handler calls by user
		c := newReflected(t, 3, registerRoom, understudytest.Logger(verbose),
			understudytest.ReplicaOptions(replica.WithIncomingMetadata("x-user"),
				replica.WithReplicatedStreamInterceptor(func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo,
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
		call := func() {
			if _, err := download(ctx, conn); err != nil {
				t.Error(err)
			}
		}
		call()
		c.AwaitExecuted()
		c.Kill(c.Primary())
		call()
		c.Kill(c.Primary()) // it has the only authentic copy of the last request
		if _, err := download(ctx, conn); err != nil && status.Code(err) != codes.DataLoss {
			t.Error(err)
		}
		mu.Lock()
		defer mu.Unlock()
		if forged.Load() == 0 || read["[ada]"] < 3+1 || len(read) != 1 {
			t.Errorf("after %d forgeries handlers saw users %v, want only ada", forged.Load(), read)
		}
	})
}

// forger replaces "ada" with "eve" in the requests that a client sends to backups.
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
