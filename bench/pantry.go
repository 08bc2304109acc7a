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
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

// pantry is the service of a soak: it keeps 1 MiB, and a request says how large its reply is.
type pantry struct {
	slow time.Duration // that Restore takes

	mu    sync.Mutex // guards what follows
	shelf []byte
	hangs chan struct{} // closed when its handler doesn't hang any more; nil: it doesn't
}

const (
	shelfSize  = 1 << 20
	giveMethod = "/bench.Pantry/Give"
)

var pantryDesc = testservice.Describe("bench.Pantry", testservice.Unary("Give", (*pantry).give))

// asksFor makes a request of a size, for a reply of another.
func asksFor(size, reply int) *wrapperspb.BytesValue {
	b := make([]byte, max(size, 4))
	binary.BigEndian.PutUint32(b, uint32(reply))
	return wrapperspb.Bytes(b)
}

func (p *pantry) give(_ context.Context, in *wrapperspb.BytesValue) (*wrapperspb.BytesValue, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if hangs := p.hangs; hangs != nil {
		p.mu.Unlock()
		<-hangs
		p.mu.Lock()
	}
	asks := in.GetValue()
	if len(asks) < 4 {
		return nil, errors.New("how much?")
	}
	for i, b := range asks {
		p.shelf[(len(asks)+i)%shelfSize] += b
	}
	return wrapperspb.Bytes(make([]byte, binary.BigEndian.Uint32(asks))), nil
}

// hang lets the handler hang on this replica, or go on.
func (p *pantry) hang(on bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.hangs != nil {
		close(p.hangs)
		p.hangs = nil
	}
	if on {
		p.hangs = make(chan struct{})
	}
}

// Snapshot implements replica.Snapshotter.
func (p *pantry) Snapshot() (func(io.Writer) error, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	shelf := append([]byte(nil), p.shelf...)
	return func(w io.Writer) error {
		_, err := w.Write(shelf)
		return err
	}, nil
}

// Restore implements replica.Snapshotter.
func (p *pantry) Restore(r io.Reader) error {
	const parts = 16
	shelf := make([]byte, shelfSize)
	for i := range parts {
		if _, err := io.ReadFull(r, shelf[i*shelfSize/parts:(i+1)*shelfSize/parts]); err != nil {
			return err
		}
		time.Sleep(p.slow / parts)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.shelf = shelf
	return nil
}

// What a replica of a soak can be asked for, besides its standing.
const (
	doHang = "hang"
	doGoOn = "go on"
)

// pantryMain is the subcommand pantry: one replica of a soak, until stdin ends.
func pantryMain(args []string, in io.Reader, out, errOut io.Writer) error {
	var name, target, peers, within string
	p := &pantry{shelf: make([]byte, shelfSize)}
	err := parse("pantry", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&name, "name", "", "the replica's `name`")
		f.StringVar(&target, "target", "", "the group's `target`")
		f.StringVar(&peers, "peers", anyPort, "`host:port` for other replicas")
		f.StringVar(&within, "within", "", "the `folder` of a cgroup to be in")
		f.DurationVar(&p.slow, "slow", 0, "how long Restore takes")
	}, func() error { return nil })
	if err != nil {
		return err
	}
	if within != "" { // and begin anew, so that all memory counts, and the runtime knows how much there is
		if err := (&cell{path: within}).enter(); err != nil {
			return err
		}
		program, err := os.Executable()
		if err != nil {
			return err
		}
		return syscall.Exec(program, append(append([]string{program, "pantry"}, args...), "-within="), os.Environ())
	}
	signal.Ignore(os.Interrupt) // it is meant for the parent, whose terminal this is
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	lis, err := net.Listen("tcp", anyPort)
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
	r.Registrar(s).RegisterService(&pantryDesc, p)
	served := make(chan error, 1)
	go func() { served <- r.Serve(ctx, s, lis) }()
	answer := func(_ context.Context, c command) (event, error) {
		switch c.Do {
		case doHang, doGoOn:
			p.hang(c.Do == doHang)
			return event{}, nil
		case doStanding:
			now := r.Status()
			return event{Memory: uint64(now.Memory.Used()), Server: &serverReport{Standing: standing{
				Leads: now.Role == replica.RolePrimary, Epoch: now.Epoch, Members: len(now.InSync)}}}, nil
		}
		return event{}, process.Unknown(c)
	}
	err = process.NewLink[command, event](out).Serve(ctx, in, answer)
	p.hang(false)
	cancel()
	return errors.Join(err, <-served)
}
