package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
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

// An emptyAdmin answers like a replica that has executed nothing.
type emptyAdmin struct {
	pb.UnimplementedAdminServer
	role replica.Role
}

func (a emptyAdmin) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	return &pb.StatusResponse{Replica: &pb.ReplicaStatus{Name: "a", Role: string(a.role)}}, nil
}

// A killed primary is still registered, and its empty successor already answers at its address.
func TestRestoreWaitsUntilAKilledReplicaIsUnregistered(t *testing.T) {
	t.Parallel()
	if err := awaitReplicaBeside(t, replica.RoleJoining); !errors.Is(err, context.Canceled) {
		t.Errorf("awaitReplica returned %v, want it to wait", err)
	}
}

func TestRestoreRefusesARunningEmptyGroup(t *testing.T) {
	t.Parallel()
	if err := awaitReplicaBeside(t, replica.RolePrimary); !strings.Contains(fmt.Sprint(err), "group 7 is running") {
		t.Errorf("awaitReplica returned %v, want it to refuse", err)
	}
}

// awaitReplicaBeside calls awaitReplica for a group at whose only address an empty replica answers
// with the given role. It returns context.Canceled if the command decides to wait.
func awaitReplicaBeside(t *testing.T, role replica.Role) error {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	server := grpc.NewServer()
	pb.RegisterAdminServer(server, emptyAdmin{role: role})
	go func() { _ = server.Serve(lis) }()
	defer server.Stop()

	store := memory.NewStore().Client("shop")
	addr := lis.Addr().String()
	primary := election.Replica{Member: election.Member{Name: "a", Incarnation: 1}, Addr: addr, PeerAddr: addr}
	registration, err := store.Register(t.Context(), primary, election.Member{})
	must(t, err)
	_, err = store.Create(t.Context(), election.Group{ID: 7}, registration)
	must(t, err)

	// The command prompts for replicas once it has decided to wait.
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	g := &group{cluster: cluster{globalFlags: &globalFlags{timeout: time.Minute}}, name: "shop", store: store}
	r := &restorer{group: g, replaces: 7, out: io.Discard, progress: cancelOnWrite(cancel)}
	_, err = r.awaitReplica(ctx)
	return err
}

type cancelOnWrite context.CancelFunc

func (cancel cancelOnWrite) Write(p []byte) (int, error) {
	cancel()
	return len(p), nil
}
