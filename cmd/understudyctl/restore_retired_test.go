//go:build !noetcd

package main

import (
	"context"
	"io"
	"log/slog"
	"net"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

// notebook can load the state of its namesake in test/sim/formats.
type notebook struct{ notes []byte }

var notebookDesc = testservice.Describe("formats.Notebook", testservice.Unary("Add",
	func(n *notebook, _ context.Context, _ *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
		return wrapperspb.String(string(n.notes)), nil
	}))

func (n *notebook) Snapshot() (func(io.Writer) error, error) {
	notes := n.notes
	return func(w io.Writer) error {
		_, err := w.Write(notes)
		return err
	}, nil
}

func (n *notebook) Restore(r io.Reader) (err error) {
	n.notes, err = io.ReadAll(r)
	return err
}

func TestRestoreOfARetiredSnapshot(t *testing.T) {
	t.Parallel()
	const dir = "../../test/sim/formats/testdata/retired/"
	etcd, stop, err := startEtcd(t.Context(), "127.0.0.1:0", t.TempDir())
	must(t, err)
	t.Cleanup(stop)

	n := new(notebook)
	r, err := replica.New(t.Context(), "etcd://"+etcd+"/test", replica.State(n), replica.WithName("r"),
		replica.WithInsecurePeers(), replica.WithoutBootstrap(), replica.WithMinInSync(1),
		replica.WithLogger(slog.New(slog.DiscardHandler)))
	must(t, err)
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	r.Registrar(s).RegisterService(&notebookDesc, n)
	alarm := understudy.NewTimer("alarm")
	replica.RegisterTimers(r.Registrar(s), alarm.Handle(func(context.Context, understudy.Path) error { return nil }))
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	go func() { _ = r.Serve(context.Background(), s, lis) }()
	t.Cleanup(func() { _ = r.Stop(context.Background()) })

	wantOutput(t, exitOK, "r is the primary of the restored group",
		"snapshot", "restore", "test", dir+"snapshotter.snapshot", "--etcd", etcd, "--timeout", "1m")

	_ = r.Stop(t.Context()) // it only warns about the last replica, and orders the read after Restore
	if got, want := string(n.notes), "remind;logged;"; got != want {
		t.Errorf("the restored state is %q, want %q", got, want)
	}
}
