package main

import (
	"context"
	"encoding/binary"
	"errors"
	"flag"
	"io"
	"os"
	"sync"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/node"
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

// hang blocks the handler on this replica until resume is called.
func (s *blobService) hang() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.unblock = make(chan struct{})
	return nil
}

func (s *blobService) resume() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.unblock == nil {
		return errors.New("the handler is not blocked")
	}
	close(s.unblock)
	s.unblock = nil
	return nil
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

// Commands that a soak replica accepts in addition to those of package node.
const (
	doHang   = "hang"
	doResume = "resume"
)

// replicaMain runs one replica of the soak test until stdin is closed.
func replicaMain(args []string, out, errOut io.Writer) error {
	var within string
	p := &blobService{data: make([]byte, blobSize)}
	cfg, err := node.Parse("soak-replica", args, out, errOut, func(f *flag.FlagSet) {
		f.StringVar(&within, "within", "", "`directory` of the cgroup to run in")
		f.DurationVar(&p.restoreDelay, "slow", 0, "how long Restore takes")
	})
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

	return cfg.Serve(node.Service{
		Kind:     replica.State(p),
		Register: func(r grpc.ServiceRegistrar) { r.RegisterService(&blobDesc, p) },
		Options:  []replica.Option{replica.WithLevel(understudy.Stable)},
		Commands: map[string]func() error{doHang: p.hang, doResume: p.resume},
	})
}
