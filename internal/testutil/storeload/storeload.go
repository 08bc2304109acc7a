// Package storeload tests how many requests a group sends to a real store. It runs replicas in the
// test's process, over loopback connections and in real time.
package storeload

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

const (
	group   = "storeload"
	timeout = 2 * time.Minute // of each wait; only a hang exceeds it

	readers        = 30
	readsPerReader = 100

	// The documented values for the default failure timeout.
	sharedReadInterval = 25 * time.Millisecond
	pollInterval       = 250 * time.Millisecond
	maxReadLease       = time.Second
)

var desc = testservice.Describe("test.StoreLoad", testservice.Unary("Read",
	func(any, context.Context, *emptypb.Empty) (*emptypb.Empty, error) { return new(emptypb.Empty), nil }).ReadOnly())

// An Opener returns a new client of one store, which calls count for every request that it sends.
// count is safe for concurrent use.
type Opener func(count func()) election.Store

// CheckSharedReads makes concurrent reads at a primary below its floor. It fails the test if a read
// fails, or if the reads cause more than one request per twentieth of the failure timeout.
func CheckSharedReads(t *testing.T, open Opener) {
	var requests atomic.Int64
	conn := startBelowFloor(t, open, func() { requests.Add(1) })

	// The interval includes both readings of the counter, so a pause can only raise the limit.
	began := time.Now()
	before := requests.Load()
	var running sync.WaitGroup
	for range readers {
		running.Go(func() {
			for range readsPerReader {
				if err := read(t.Context(), conn); err != nil {
					t.Errorf("a read failed: %v", err)
					return
				}
			}
		})
	}
	running.Wait()
	got := requests.Load() - before
	elapsed := time.Since(began)

	// Without reads, the primary polls the store. In Kubernetes, it needs as many requests again
	// for the heartbeats of the registrations, and a few more to expire the backup's.
	shared := int64(elapsed/sharedReadInterval) + 1
	regular := 3 * (int64(elapsed/pollInterval) + 1)
	t.Logf("%d reads took %v and %d requests; the limit is %d shared and %d regular ones",
		readers*readsPerReader, elapsed.Round(time.Millisecond), got, shared, regular)
	if got > shared+regular {
		t.Errorf("the primary sent %d requests, want at most %d", got, shared+regular)
	}

	// Each read needs a request that began after it. Fewer mean that the reads have bypassed the
	// store, or that the Opener misses requests.
	if got < readsPerReader {
		t.Errorf("the primary sent %d requests, want at least %d", got, readsPerReader)
	}
}

// startBelowFloor returns a connection to a group whose only backup has failed. count is called for
// the requests of the replicas, but not for those of the client.
func startBelowFloor(t *testing.T, open Opener, count func()) *grpc.ClientConn {
	members := []*member{startMember(t, "a", open(count)), startMember(t, "b", open(count))}

	conn, err := grpc.NewClient("replicated:///"+group,
		append(interceptor.DialOptions(transport.WithStore(open(func() {}))),
			grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	check(t, err)
	t.Cleanup(func() { conn.Close() })

	// Below the floor, the primary serves only a session that is attached to the backup.
	var primary, backup *member
	check(t, process.Poll(t.Context(), timeout, func() error {
		if err := read(t.Context(), conn); err != nil {
			return err
		}

		for i, m := range members {
			s := m.replica.Status()
			isSettled := len(s.InSync) == 2 && s.Detached == 0 && s.Stable == s.Ordered
			if s.Role == replica.RolePrimary && isSettled {
				primary = m
				backup = members[1-i]
				return nil
			}
		}
		return errors.New("the session is not attached to a backup")
	}))

	// Cut the link first, or the backup could detach the session while it stops.
	backup.peers.Partition()
	backup.stop()
	check(t, process.Poll(t.Context(), timeout, func() error {
		if s := primary.replica.Status(); len(s.Retained) == 0 {
			return fmt.Errorf("the primary retains no member: %+v", s)
		}
		return nil
	}))

	time.Sleep(maxReadLease) // until it has expired, reads need no request
	return conn
}

// A member is a running replica.
type member struct {
	replica *replica.Replica
	peers   netfault.Link // carries the connections that the replica opens to its peers
	stop    func()        // returns when the replica has stopped; may be called again
}

func startMember(t *testing.T, name string, store election.Store) *member {
	m := new(member)
	router, err := netfault.NewRouter(func(string) *netfault.Link { return &m.peers })
	check(t, err)
	t.Cleanup(router.Close)

	m.replica, err = replica.New(t.Context(), group, replica.Stateless(),
		replica.WithName(name), replica.WithStore(store), replica.WithLevel(understudy.Stable),
		replica.WithMinInSync(2), replica.WithPeerDialer(netfault.Via(router.Addr())))
	check(t, err)
	server := grpc.NewServer(interceptor.ServerOptions(m.replica)...)
	m.replica.Registrar(server).RegisterService(&desc, struct{}{})
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)

	ctx, cancel := context.WithCancel(t.Context())
	var serving sync.WaitGroup
	serving.Go(func() {
		if err := m.replica.Serve(ctx, server, lis); ctx.Err() == nil {
			t.Errorf("%s has stopped: %v", name, err)
		}
	})
	m.stop = func() {
		cancel()
		serving.Wait()
	}
	t.Cleanup(m.stop)
	return m
}

func read(ctx context.Context, conn *grpc.ClientConn) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return conn.Invoke(ctx, "/test.StoreLoad/Read", new(emptypb.Empty), new(emptypb.Empty))
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
