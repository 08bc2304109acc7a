package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// child is a server or client process. It may run another revision's binary, so the command names
// and JSON tags of the control protocol must stay compatible.
type child struct {
	*process.Child[command, event]
}

// startChild runs program with args. An empty program means the current executable.
func startChild(program, name string, args ...string) (*child, error) {
	p, err := process.StartChild[command](process.Spec{Name: name, Program: program, Args: args}, func(event) {})
	return &child{p}, err
}

// request sends a command and waits up to timeout for the reply. It returns an error reply as an
// error.
func (c *child) request(ctx context.Context, cmd command, timeout time.Duration) (event, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, fmt.Errorf("no reply within %v", timeout))
	defer cancel()
	e, err := c.Call(ctx, cmd)
	if errors.Is(err, process.ErrExited) {
		err = fmt.Errorf("%w: %w", err, c.ExitError())
	}
	return e, err
}

// command is a request to a child process.
type command struct {
	Do      string        `json:"do"`
	Callers int           `json:"callers,omitempty"` // number of callers, or of streams for doSlowReaders
	For     time.Duration `json:"for,omitempty"`     // duration of doLoad; time limit of doGap
	Path    string        `json:"path,omitempty"`    // file name prefix for doStartProfile
	Peers   []peer        `json:"peers,omitempty"`   // cluster members for doJoin
	At      time.Time     `json:"at,omitzero"`       // fault time for doSetFaultTime
	YCSB    ycsbLoad      `json:"ycsb,omitzero"`     // for doFill, and doLoad with a YCSB client
	Open    openLoad      `json:"open,omitzero"`     // for doOffer
}

func (c command) String() string { return c.Do }

// Values of command.Do.
const (
	doUsage        = "usage"
	doStartProfile = "profile"  // start profiling
	doStopProfile  = "profiled" // stop profiling and write the files
	doStatus       = "standing" // server: return a serverReport
	doJoin         = "join"     // Raft server: start the node
	doLoad         = "load"     // client: generate load, then return a loadReport
	doOffer        = "offer"    // client: generate open-loop load, then return an openReport
	doFill         = "fill"     // YCSB client: write all records
	doGap          = "gap"      // client: generate load across a fault, then return a gapReport
	doSetFaultTime = "mark"     // client: record when the fault occurred
	doProgress     = "progress" // client: return the number of calls completed in doGap
	doSlowReaders  = "repeat"   // client: set the number of slowly read streams
	doMemory       = "memory"   // return the live heap and stack size
	doPeak         = "peak"     // return the peak resident set size
)

// event is the reply to a command. Only the fields relevant to the command are set.
type event struct {
	Usage  *usage        `json:"usage,omitempty"`
	Server *serverReport `json:"server,omitempty"`
	Load   *loadReport   `json:"load,omitempty"`
	YCSB   *ycsbReport   `json:"ycsb,omitempty"`
	Open   *openReport   `json:"open,omitempty"`
	Gap    *gapReport    `json:"gap,omitempty"`
	Calls  int           `json:"calls,omitempty"` // reply to doProgress
	Memory uint64        `json:"memory,omitempty"`
}

// serverReport holds a server's addresses, status and state summary.
type serverReport struct {
	Addr     string      `json:"addr"`
	PeerAddr string      `json:"peer_addr,omitempty"` // Raft servers only
	Status   groupStatus `json:"standing"`
	State    state       `json:"state"`
	// Failover is this server's most recent takeover, if the system reports takeovers.
	Failover *failover `json:"failover,omitempty"`
}

// failover holds the times at which a new primary detected the failure, was elected and started
// serving.
type failover struct {
	Epoch     uint64    `json:"epoch"`
	Suspected time.Time `json:"suspected"`
	Elected   time.Time `json:"elected"`
	Serving   time.Time `json:"opened"`
}

// commandHandler handles the commands common to servers and clients.
type commandHandler struct {
	meter   *meter
	profile profiler
	// handle handles all other commands.
	handle func(context.Context, command) (event, error)
}

// serve handles the parent's commands until in reaches EOF.
func serve(
	ctx context.Context, in io.Reader, out io.Writer, m *meter, handle func(context.Context, command) (event, error),
) error {
	a := &commandHandler{meter: m, handle: handle}
	return process.NewLink[command, event](out).Serve(ctx, in, a.do)
}

func (h *commandHandler) do(ctx context.Context, c command) (event, error) {
	switch c.Do {
	case doUsage:
		u, err := readUsage(h.meter)
		return event{Usage: &u}, err
	case doStartProfile:
		return event{}, h.profile.begin(c.Path)
	case doMemory:
		return event{Memory: liveMemory()}, nil
	case doPeak:
		peak, err := peakMemory()
		return event{Memory: peak}, err
	case doStopProfile:
		return event{}, h.profile.end()
	default:
		return h.handle(ctx, c)
	}
}
