package main

import (
	"context"
	"errors"
	"io"
	"net"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A snapshot with a newer protocol must be refused before the group's name is reserved.
func TestRestoreOfANewerSnapshotReservesNothing(t *testing.T) {
	t.Parallel()
	g := &group{
		cluster: cluster{globalFlags: &globalFlags{timeout: time.Minute}},
		name:    "shop",
		store:   memory.NewStore().Client("shop"),
	}
	// The command prompts for replicas once it has reserved the name.
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	r := &restorer{group: g, out: io.Discard, progress: cancelOnWrite(cancel)}

	err := r.restore(ctx, restoreSource{group: "shop", protocol: wire.Protocol + 1})
	if !errors.Is(err, format.ErrNewer) {
		t.Errorf("restore returned %v, want format.ErrNewer", err)
	}
	if view, err := g.readOnce(t.Context()); !errors.Is(err, errNoPrimary) {
		t.Errorf("the store has %+v, %v; want no group", view.Group, err)
	}
}

// An emptyAdmin answers like a replica that has no state.
type emptyAdmin struct{ pb.UnimplementedAdminServer }

func (emptyAdmin) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	return &pb.StatusResponse{Replica: &pb.ReplicaStatus{Name: "a", Role: "joining"}}, nil
}

// A killed primary is still registered, and its empty successor already answers at its address.
func TestRestoreWaitsUntilAKilledReplicaIsUnregistered(t *testing.T) {
	t.Parallel()
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	successor := grpc.NewServer()
	pb.RegisterAdminServer(successor, emptyAdmin{})
	go func() { _ = successor.Serve(lis) }()
	defer successor.Stop()

	store := memory.NewStore().Client("shop")
	addr := lis.Addr().String()
	killed := election.Replica{Member: election.Member{Name: "a", Incarnation: 1}, Addr: addr, PeerAddr: addr}
	registration, err := store.Register(t.Context(), killed, election.Member{})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := store.Create(t.Context(), election.Group{ID: 7}, registration); err != nil {
		t.Fatal(err)
	}

	// The command prompts for replicas once it has decided to wait.
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	g := &group{cluster: cluster{globalFlags: &globalFlags{timeout: time.Minute}}, name: "shop", store: store}
	r := &restorer{group: g, out: io.Discard, progress: cancelOnWrite(cancel)}
	r.replaces = 7
	if _, err := r.awaitReplica(ctx); !errors.Is(err, context.Canceled) {
		t.Errorf("awaitReplica returned %v, want it to wait", err)
	}
}

type cancelOnWrite context.CancelFunc

func (cancel cancelOnWrite) Write(p []byte) (int, error) {
	cancel()
	return len(p), nil
}
