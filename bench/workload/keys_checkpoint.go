package workload

import (
	"context"
	"errors"
	"io"
	"net"
	"runtime"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/counter"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/interceptor"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

const rowGroup = "rows"

var rowTable = understudy.NewTable[*counter.AddRequest]("rows")

// rowService stores rows in a table, or in a map with a hand-written Snapshot.
type rowService struct {
	counter.UnimplementedCounterServer
	rows map[string]*counter.AddRequest // nil with a table
}

// Add writes r.Delta rows whose keys start with r.Key.
func (s *rowService) Add(ctx context.Context, r *counter.AddRequest) (*counter.AddReply, error) {
	for i := range r.GetDelta() {
		row := &counter.AddRequest{Key: r.GetKey() + "/" + system.Key(int(i)), Delta: i, Padding: make([]byte, 80)}
		if s.rows == nil {
			rowTable.Put(ctx, understudy.Path(row.Key), row)
		} else {
			s.rows[row.Key] = row
		}
	}
	return new(counter.AddReply), nil
}

// Snapshot implements replica.Snapshotter.
func (s *rowService) Snapshot() (func(io.Writer) error, error) {
	copied := make(map[string]*counter.AddRequest, len(s.rows))
	for k, row := range s.rows {
		copied[k] = proto.CloneOf(row)
	}
	return func(w io.Writer) error {
		for _, row := range copied {
			if _, err := protodelim.MarshalTo(w, row); err != nil {
				return err
			}
		}
		return nil
	}, nil
}

// Restore implements replica.Snapshotter. The only replica of a group never calls it.
func (*rowService) Restore(io.Reader) error { return errors.ErrUnsupported }

// checkpointPause returns the longest call to a single replica while it saves a checkpoint.
func checkpointPause(ctx context.Context, tables bool, rows int) (_ time.Duration, err error) {
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	peerAddr, stop, err := serveRows(ctx, etcd.Addr, tables)
	if err != nil {
		return 0, err
	}
	defer stop()
	conn, err := grpc.NewClient("replicated://"+etcd.Addr+"/"+rowGroup,
		append(interceptor.DialOptions(), system.InsecureCredentials)...)
	if err != nil {
		return 0, err
	}
	defer conn.Close()
	write := func(first, n int) error {
		_, err := counter.NewCounterClient(conn).Add(ctx, &counter.AddRequest{Key: system.Key(first), Delta: int64(n)})
		return err
	}
	const rowsPerCall = 1000
	for i := 0; i < rows; i += rowsPerCall {
		if err := write(i, min(rowsPerCall, rows-i)); err != nil {
			return 0, err
		}
	}
	runtime.GC()
	return longestCall(func() error { return write(0, 1) }, func() error { return saveSnapshot(ctx, peerAddr) })
}

// serveRows starts a replica of a rowService in this process.
func serveRows(ctx context.Context, etcd string, tables bool) (peerAddr string, stop func(), err error) {
	service := new(rowService)
	kind := replica.Tables(rowTable)
	if !tables {
		service.rows, kind = map[string]*counter.AddRequest{}, replica.State(service)
	}
	peers, err := net.Listen("tcp", control.AnyPort)
	if err != nil {
		return "", nil, err
	}
	clients, err := net.Listen("tcp", control.AnyPort)
	if err != nil {
		return "", nil, errors.Join(err, peers.Close())
	}
	r, err := replica.New(ctx, "etcd://"+etcd+"/"+rowGroup, kind, replica.WithName("a"),
		replica.WithPeerListener(peers, nil, nil))
	if err != nil {
		return "", nil, errors.Join(err, peers.Close(), clients.Close())
	}
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	counter.RegisterCounterServer(r.Registrar(s), service)
	ctx, cancel := context.WithCancel(ctx)
	var serving sync.WaitGroup
	serving.Go(func() { _ = r.Serve(ctx, s, clients) }) // Ready or the calls report a failure
	stop = func() { cancel(); serving.Wait() }
	if err := r.Ready(ctx); err != nil {
		stop()
		return "", nil, err
	}
	return peers.Addr().String(), stop, nil
}

// longestCall repeats call while during runs, and returns its highest latency.
func longestCall(call, during func() error) (longest time.Duration, err error) {
	done := make(chan error, 1)
	go func() { done <- during() }()
	for {
		started := time.Now()
		err := call()
		longest = max(longest, time.Since(started))
		if err != nil || len(done) > 0 {
			return longest, errors.Join(err, <-done)
		}
	}
}

// saveSnapshot receives a replica's snapshot and discards it.
func saveSnapshot(ctx context.Context, peerAddr string) error {
	conn, err := grpc.NewClient(peerAddr, system.InsecureCredentials)
	if err != nil {
		return err
	}
	defer conn.Close()
	stream, err := pb.NewAdminClient(conn).SaveSnapshot(ctx, &pb.SaveSnapshotRequest{Group: rowGroup})
	for err == nil {
		_, err = stream.Recv()
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}
