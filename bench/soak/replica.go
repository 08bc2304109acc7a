package main

import (
	"context"
	"encoding/binary"
	"errors"
	"flag"
	"io"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

// blobService is the soak test's service. It has 1 MiB of state, and each request specifies the
// size of its reply.
type blobService struct {
	restoreDelay time.Duration

	mu      sync.Mutex // guards the fields below
	data    []byte
	unblock chan struct{} // if not nil, the handler blocks until it is closed
}

const (
	blobSize       = 1 << 20
	exchangeMethod = "/bench.Blob/Exchange"
)

var blobDesc = testservice.Describe("bench.Blob", testservice.Unary("Exchange", (*blobService).exchange))

// blobRequest returns a request of size bytes that asks for reply bytes in return.
func blobRequest(size, reply int) *wrapperspb.BytesValue {
	b := make([]byte, max(size, 4))
	binary.BigEndian.PutUint32(b, uint32(reply))
	return wrapperspb.Bytes(b)
}

func (s *blobService) exchange(_ context.Context, in *wrapperspb.BytesValue) (*wrapperspb.BytesValue, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if unblock := s.unblock; unblock != nil {
		s.mu.Unlock()
		<-unblock
		s.mu.Lock()
	}
	req := in.GetValue()
	if len(req) < 4 {
		return nil, errors.New("request is too short to contain a reply size")
	}
	for i, b := range req {
		s.data[(len(req)+i)%blobSize] += b
	}
	return wrapperspb.Bytes(make([]byte, binary.BigEndian.Uint32(req))), nil
}

// hang blocks or unblocks the handler on this replica.
func (s *blobService) hang(on bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.unblock != nil {
		close(s.unblock)
		s.unblock = nil
	}
	if on {
		s.unblock = make(chan struct{})
	}
}

// Snapshot implements replica.Snapshotter.
func (s *blobService) Snapshot() (func(io.Writer) error, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	data := append([]byte(nil), s.data...)
	return func(w io.Writer) error {
		_, err := w.Write(data)
		return err
	}, nil
}

// Restore implements replica.Snapshotter.
func (s *blobService) Restore(r io.Reader) error {
	const parts = 16
	data := make([]byte, blobSize)
	for i := range parts {
		if _, err := io.ReadFull(r, data[i*blobSize/parts:(i+1)*blobSize/parts]); err != nil {
			return err
		}
		time.Sleep(s.restoreDelay / parts)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.data = data
	return nil
}

// Commands that a soak replica accepts in addition to control.DoStatus.
const (
	doHang   = "hang"
	doResume = "resume"
)

// replicaMain runs one replica of the soak test until stdin is closed.
func replicaMain(args []string, out, errOut io.Writer) error {
	var name, target, peers, within string
	p := &blobService{data: make([]byte, blobSize)}
	err := cli.Parse("soak-replica", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&name, "name", "", "the replica's `name`")
		f.StringVar(&target, "target", "", "the group's `target`")
		f.StringVar(&peers, "peers", control.AnyPort, "`host:port` for other replicas")
		f.StringVar(&within, "within", "", "`directory` of the cgroup to run in")
		f.DurationVar(&p.restoreDelay, "slow", 0, "how long Restore takes")
	}, func() error { return nil })
	if err != nil {
		return err
	}
	if within != "" { // re-exec in the cgroup, so that all memory is charged to it and its limit is detected
		if err := (&cgroup{path: within}).enter(); err != nil {
			return err
		}
		program, err := os.Executable()
		if err != nil {
			return err
		}
		return syscall.Exec(program, append(append([]string{program, "soak-replica"}, args...), "-within="),
			os.Environ())
	}
	signal.Ignore(os.Interrupt) // the parent process handles Ctrl-C
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	lis, err := net.Listen("tcp", control.AnyPort)
	if err != nil {
		return err
	}
	others, err := net.Listen("tcp", peers)
	if err != nil {
		return err
	}
	r, err := replica.New(ctx, target, replica.State(p), replica.WithName(name), replica.WithLevel(understudy.Stable),
		replica.WithPeerListener(others, nil, nil), replica.WithLogger(slog.New(slog.NewTextHandler(os.Stderr, nil))))
	if err != nil {
		return err
	}
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	r.Registrar(s).RegisterService(&blobDesc, p)
	served := make(chan error, 1)
	go func() { served <- r.Serve(ctx, s, lis) }()
	answer := func(_ context.Context, c control.Command) (control.Event, error) {
		switch c.Do {
		case doHang, doResume:
			p.hang(c.Do == doHang)
			return control.Event{}, nil
		case control.DoStatus:
			now := r.Status()
			return control.Event{Memory: uint64(now.Memory.Used()),
				Server: &control.ServerReport{Status: control.GroupStatus{
					IsLeader: now.Role == replica.RolePrimary, Epoch: now.Epoch, Members: len(now.InSync)}}}, nil
		}
		return control.Event{}, process.Unknown(c)
	}
	err = process.NewLink[control.Command, control.Event](out).Serve(ctx, os.Stdin, answer)
	p.hang(false)
	cancel()
	return errors.Join(err, <-served)
}
