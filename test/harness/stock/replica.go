package stock

import (
	"context"
	"io"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/stock/logpb"
)

// CheckFault changes how a replica answers health checks. The zero value changes nothing.
type CheckFault struct {
	Delay time.Duration
	Code  codes.Code
}

// replicaCommand asks a replica process for a report, after the actions that it names.
type replicaCommand struct {
	HandOverTo string
	CheckFault *CheckFault
	HoldTakes  *bool
}

func (replicaCommand) String() string { return "report" }

type replicaReport struct {
	IsPrimary      bool
	InSync         int
	NotReadyReason string
	Received       Received
	Takes          Takes
}

// Takes counts the calls of Take that clients have sent to one replica.
type Takes struct {
	Open  int64 // held or executing
	Ended int64
}

// Received counts the RPCs that have arrived at client ports.
type Received struct {
	Checks    int64 // health checks
	Calls     int64 // all others
	WithToken int64 // those with the metadata token
	Open      int64 // those of Calls that have not ended
}

// An Agent is the part of a replica process that a [Group] controls.
type Agent struct {
	name       atomic.Pointer[string]
	checkFault atomic.Pointer[CheckFault]

	checks, calls, withToken, open atomic.Int64

	takeGate              sync.RWMutex // write-locked while calls of Take are held
	openTakes, endedTakes atomic.Int64
}

// TakeGate returns the option that [Group.HoldTakes] and [Group.Takes] need. Pass it before the
// replica's options, so that the replica does not see a call while the call is held.
func (a *Agent) TakeGate() grpc.ServerOption { return grpc.ChainUnaryInterceptor(a.gateTake) }

func (a *Agent) gateTake(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler,
) (any, error) {
	if info.FullMethod != logpb.Log_Take_FullMethodName {
		return next(ctx, req)
	}

	a.openTakes.Add(1)
	defer a.openTakes.Add(-1)
	defer a.endedTakes.Add(1)

	a.takeGate.RLock()
	defer a.takeGate.RUnlock()
	return next(ctx, req)
}

func (a *Agent) holdTakes(hold bool) {
	if hold {
		a.takeGate.Lock()
	} else {
		a.takeGate.Unlock()
	}
}

// ServerOptions returns the options for the replica's gRPC server.
func (a *Agent) ServerOptions() []grpc.ServerOption {
	return []grpc.ServerOption{grpc.InTapHandle(a.count), grpc.ChainUnaryInterceptor(a.intercept)}
}

// count is not an interceptor, because those run again for a write that has to wait.
func (a *Agent) count(ctx context.Context, info *tap.Info) (context.Context, error) {
	if info.FullMethodName == healthpb.Health_Check_FullMethodName {
		a.checks.Add(1)
	} else {
		a.calls.Add(1)
		a.open.Add(1)
		context.AfterFunc(ctx, func() { a.open.Add(-1) })
	}
	if len(info.Header.Get("token")) > 0 {
		a.withToken.Add(1)
	}
	return ctx, nil
}

// intercept applies the CheckFault, and names the entry replica in the reply of Append.
func (a *Agent) intercept(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler,
) (any, error) {
	if fault := a.checkFault.Load(); fault != nil && info.FullMethod == healthpb.Health_Check_FullMethodName {
		time.Sleep(fault.Delay)
		if fault.Code != codes.OK {
			return nil, status.Error(fault.Code, "the check is rejected")
		}
	}

	reply, err := next(ctx, req)
	entry, isEntry := reply.(*logpb.Entry)
	if err != nil || !isEntry || info.FullMethod != logpb.Log_Append_FullMethodName {
		return reply, err
	}
	return &logpb.Entry{Number: entry.GetNumber(), Text: entry.GetText(), Replica: *a.name.Load()}, nil
}

// Start answers the group's commands on out, and ends the process when stdin is closed. Call it
// before r serves.
func (a *Agent) Start(r *replica.Replica, out io.Writer) {
	a.name.Store(new(r.Status().Name))

	handle := func(ctx context.Context, c replicaCommand) (report replicaReport, err error) {
		if c.CheckFault != nil {
			a.checkFault.Store(c.CheckFault)
		}
		if c.HoldTakes != nil {
			a.holdTakes(*c.HoldTakes)
		}
		if c.HandOverTo != "" {
			err = r.Handover(ctx, c.HandOverTo)
		}

		s := r.Status()
		return replicaReport{
			IsPrimary: s.Role == replica.RolePrimary, InSync: len(s.InSync), NotReadyReason: s.NotReadyReason,
			Received: Received{
				Calls: a.calls.Load(), Checks: a.checks.Load(), WithToken: a.withToken.Load(), Open: a.open.Load(),
			},
			Takes: Takes{Open: a.openTakes.Load(), Ended: a.endedTakes.Load()},
		}, err
	}

	go func() {
		link := process.NewLink[replicaCommand, replicaReport](out)
		_ = link.Serve(context.Background(), os.Stdin, handle) // the parent notices the exit
		os.Exit(0)
	}()
}
