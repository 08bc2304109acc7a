package executor

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protodelim"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
)

// rebuild executes a ReplayLog on a new instance of the service. It uses a machine of its own,
// which takes the results of side effects from the entries and never performs one.
type rebuild struct {
	noGuard
	app      *App
	live     *App           // the one that serves calls
	services map[string]any // the instances that the replica does not use, by service name
	machine  *Machine
	log      entryLog
	entry    atomic.Pointer[pb.ReplayEntry] // the one being executed
	mismatch atomic.Pointer[verify.Result]  // the first
}

// RegisterService implements grpc.ServiceRegistrar. It ignores an unreplicated service, whose value
// may be in use and must not be closed.
func (r *rebuild) RegisterService(desc *grpc.ServiceDesc, impl any) {
	for m := range r.live.AllMethods() {
		if m.serviceName() == desc.ServiceName {
			r.services[desc.ServiceName] = impl
		}
	}
}

// Env implements the lookup of replica.NewEnv.
func (r *rebuild) Env() *Env { return r.app.Env }

// Catalog implements the lookup of replica.RegisterTimers.
func (r *rebuild) Catalog() *tables.Catalog { return r.app.catalog }

// Enter implements Guard. It skips the executions that the original execution skipped.
func (r *rebuild) Enter(execution Execution) (id string, run bool) {
	skipped := r.entry.Load().GetSkipped()
	return "", len(skipped) == 0 || !slices.Contains(skipped, execution.ID())
}

func (m *Method) serviceName() string { return m.Name[1:strings.LastIndex(m.Name, "/")] }

// instance returns the value that currently implements the method's service.
func (m *Method) instance() any {
	if p := m.rebuilt.Load(); p != nil {
		return *p
	}
	return m.service
}

// bind registers a copy of each method that calls the new instance.
func (r *rebuild) bind(methods map[string]*Method) error {
	for _, m := range methods {
		impl, ok := r.services[m.serviceName()]
		if !ok {
			return fmt.Errorf("the function passed to replica.LogReplay does not register %s", m.serviceName())
		}
		r.app.Register(&Method{Name: m.Name, Options: m.Options, service: impl,
			ClientStreams: m.ClientStreams, ServerStreams: m.ServerStreams,
			handle: m.handle, interceptor: m.interceptor, serve: m.serve, request: m.request, reply: m.reply})
	}

	for name := range r.live.catalog.Timers {
		if r.app.catalog.Timers[name] == nil {
			return fmt.Errorf("the function passed to replica.LogReplay does not register %s", tables.TimerTable(name))
		}
	}
	return nil
}

// swap makes methods call the new instances, and leaves the old ones to closeServices.
func (r *rebuild) swap(methods map[string]*Method) {
	old := map[string]any{}
	for _, m := range methods {
		impl := r.services[m.serviceName()]
		old[m.serviceName()] = m.instance()
		m.rebuilt.Store(&impl)
	}
	for name, m := range r.live.timerMethods() {
		m.rebuilt.Store(&r.app.timerMethods()[name].service)
	}
	r.services = old
}

// closeServices closes each unused instance once, even if it implements several services.
func (r *rebuild) closeServices() {
	var closed []any
	for _, impl := range r.services {
		if reflect.ValueOf(impl).Comparable() && slices.Contains(closed, impl) {
			continue
		}
		closed = append(closed, impl)
		switch c := impl.(type) {
		case io.Closer:
			_ = c.Close() // its state is no longer needed
		case interface{ Close() }:
			c.Close()
		}
	}
}

// replay executes and retains the entries that ReplayLog.Snapshot has written.
func (r *rebuild) replay(from io.Reader, limit int) error {
	defer r.stopMachine()
	buffered := bufio.NewReader(from)
	decoder := protodelim.UnmarshalOptions{MaxSize: 2 * wire.MaxMessage}

	// Read up to the size at which enforceLimit would drop the log.
	for r.log.size-limit <= max(limit, minReserve) {
		e := new(pb.ReplayEntry)
		if err := decoder.UnmarshalFrom(buffered, e); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		if err := r.execute(e); err != nil {
			return err
		}
		r.log.add(e)
	}
	return fmt.Errorf("the group's log far exceeds this replica's limit of %d bytes", limit)
}

// execute runs the next entry while a replica rebuilds a service that has no snapshots
// (replica.LogReplay) from all of its past entries. It fails if the entry is out of sequence, or if
// its output differs from that of the original execution.
func (r *rebuild) execute(e *pb.ReplayEntry) error {
	if err := checkKnown(e); err != nil {
		return err
	}
	entry := entryFromProto(e)
	k := entry.OrderNum

	// The first entry needs a new machine. So does a later one with number 1: there a new group has
	// replaced a lost one, kept only the service's state, and restarted the numbers.
	if r.machine == nil || k == 1 {
		r.stopMachine()
		r.machine = New(r.app, budget.Unbounded())
		r.machine.BootstrapProtocol(e.GetProtocol())
		r.machine.guard = r
		r.machine.Verify = r.verify
	}
	m := r.machine

	// The log omits entries that change nothing, but only up to MaxGap in a row; see canOmit.
	if k <= m.Executed() || k-m.Executed() > verify.MaxGap {
		return fmt.Errorf("entry %d follows entry %d", k, m.Executed())
	}

	// The group's secret seeds understudy.Rand. An entry has it only where it changes.
	if len(e.GetSecret()) > 0 {
		m.secret = e.GetSecret()
	}

	// During the step, r.verify compares the output with the checksum in r.entry.
	r.entry.Store(e)
	if err := m.Step(context.Background(), entry); err != nil {
		return err
	}
	if d := r.mismatch.Load(); d != nil {
		return fmt.Errorf("entry %d, method %q: %s; check that the handler is deterministic, and the service version",
			d.OrderNum, d.Method, cmp.Or(d.Defect, "the output differs from the original execution"))
	}
	return nil
}

// verify accepts a reply in another order, as the replay of a journal does: one listing of a map
// would otherwise prevent all future joins. It records the first other difference or defect, such
// as a missing method.
func (r *rebuild) verify(got verify.Result) {
	want := r.entry.Load().GetChecksum()
	differs := want != verify.NoChecksum && !verify.Reordered(want, got.Checksum)
	if got.Defect != "" || differs {
		r.mismatch.CompareAndSwap(nil, &got)
	}
}

// stopMachine ends the handlers that are still blocked, as the end of an incarnation does.
func (r *rebuild) stopMachine() {
	if m := r.machine; m != nil {
		m.Close()
		m.DrainStreams()
		if m.LockState(context.Background()) == nil {
			m.UnlockState()
		}
	}
}

// checkKnown returns an error if only a later build can execute e. Resume is the highest kind of
// entry that this build knows.
func checkKnown(e *pb.ReplayEntry) error {
	switch kind := e.GetKind(); {
	case kind > uint32(orderstate.Resume):
		return wire.ErrUnknownControl
	case kind == uint32(orderstate.Command):
		return wire.CheckCommand(e.GetPayload())
	}
	return nil
}

func entryFromProto(p *pb.ReplayEntry) (e Entry) {
	e.OrderInfo = orderstate.OrderInfo{OrderNum: orderstate.OrderNum(p.GetOrderNum()), Time: p.GetTime(),
		First: orderstate.Epoch(p.GetFirstEpoch()), Session: orderstate.Session(p.GetSession()),
		SeqNum: orderstate.SeqNum(p.GetSeqNum()), Kind: orderstate.Kind(p.GetKind()), Digest: p.GetDigest()}
	e.Logged = orderstate.Message{MessageID: e.Message(), AnsweredUpTo: orderstate.SeqNum(p.GetAnsweredUpTo()),
		Body: &wire.Body{Method: p.GetMethod(), Payload: p.GetPayload()}}
	return e
}
