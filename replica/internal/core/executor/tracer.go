package executor

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/replay"
	"github.com/understudy-rpc/understudy/internal/schema"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
)

// Tracer executes a recorded log for a test or a mirror, one entry at a time, and describes each
// step. Its machine never leads, so it performs no side effect, sends no call and fires no timer by
// itself. Nothing in it has a timeout. A Tracer is not safe for concurrent use.
type Tracer struct {
	m       *Machine
	checked *pb.Schema // the last schema record that checkSchema has accepted
	turn    *Turn      // of the latest step; may be nil

	mu         sync.Mutex // guards the fields below, which the handlers of the running step set
	changes    []replay.Change
	difference string
	unverified bool
	executions []Execution
}

// NewTracer restores c into app, which must not be serving. h is the header of its snapshot file.
// The Tracer must be closed.
func NewTracer(app *App, h *pb.SnapshotHeader, c *checkpoint.Checkpoint) (*Tracer, error) {
	if conflict := schema.CheckState(c.Header.GetSchema(), app.Release()); conflict != nil {
		return nil, errors.New(conflict.Text)
	}

	tr := &Tracer{m: New(app, budget.Unbounded())}
	tr.m.Verify = tr.compare
	tr.m.SetGuard(skipListGuard{ids: h.GetSkipped(), onEnter: tr.addExecution})
	if err := tr.restore(h.GetSecret(), c); err != nil {
		tr.Close()
		return nil, err
	}

	tr.m.Checksums.Use(func(l *verify.ChecksumLog) { l.Reset(tr.m.Executed()) })
	tr.m.rows.OnWrite(tr.addChange)
	return tr, nil
}

// skipListGuard skips the executions that an operator has skipped in the original execution.
type skipListGuard struct {
	noGuard
	ids     []string
	onEnter func(Execution)
}

// Enter implements Guard.
func (g skipListGuard) Enter(t Execution) (id string, run bool) {
	g.onEnter(t)
	return "", len(g.ids) == 0 || !slices.Contains(g.ids, t.ID())
}

// restore restores c. Like a recovering replica, it continues without the streaming handlers that
// cannot resume. The first entry that needs one of them then reports a difference.
func (tr *Tracer) restore(secret []byte, c *checkpoint.Checkpoint) error {
	_, saved, err := tr.m.ReadHeader(c.Header)
	if err != nil {
		return err
	}

	for { // ends, because each round starts fewer handlers
		err := tr.m.Restore(secret, saved, c.State())
		failed, ok := errors.AsType[*ResumeError](err)
		if !ok {
			return err
		}
		saved = saved.WithoutHandlers(failed)
	}
}

// AddSkips adds to the executions that an operator has skipped. No step may be running.
func (tr *Tracer) AddSkips(ids []string) {
	guard := tr.m.guard.(skipListGuard)
	guard.ids = slices.Compact(slices.Sorted(slices.Values(slices.Concat(guard.ids, ids))))
	tr.m.SetGuard(guard)
}

// Executed returns the last entry that the state includes.
func (tr *Tracer) Executed() orderstate.OrderNum { return tr.m.Executed() }

// Checksummed returns the last entry that AddChecksums has covered.
func (tr *Tracer) Checksummed() orderstate.OrderNum { return tr.m.Checksums.Last() }

// AddChecksums stores checksums of the original execution. c may be nil.
func (tr *Tracer) AddChecksums(c *pb.Checksums) {
	tr.m.Checksums.Use(func(l *verify.ChecksumLog) {
		l.Compact(tr.m.Executed())
		l.Put(orderstate.OrderNum(c.GetFirst()), c.GetValues()...)
	})
}

// Step executes the next entry. The caller must have added its checksum, if there is one.
func (tr *Tracer) Step(e Entry) (replay.Step, error) {
	s, err := tr.StepEncoded(e)
	if err != nil {
		return s, err
	}

	if tr.turn != nil {
		tr.decodeMessages(&s, tr.turn)
	}
	for _, c := range s.Changes {
		s.Writes = append(s.Writes, replay.Write{
			Table: c.Table, Key: c.Key, Before: tr.decodeRow(c.Table, c.Before), After: tr.decodeRow(c.Table, c.After),
		})
	}
	return s, nil
}

// censusEntries is the number of entries after which the ledger forgets the users that have left.
const censusEntries = 1 << 14

// StepEncoded is like Step, but decodes no request, reply or row.
func (tr *Tracer) StepEncoded(e Entry) (replay.Step, error) {
	// In a replica, the member does this. Without it, each past session would keep a map entry.
	if e.OrderNum%censusEntries == 0 {
		tr.m.Ledger.Balances()
	}

	s := replay.Step{Entry: uint64(e.OrderNum), Call: uint64(e.OrderNum), Time: time.UnixMicro(e.Time).UTC()}

	// Find the turn that a result continues before the step runs, because the step may end it.
	var resumed *Turn
	if e.Kind == orderstate.Command {
		c := decodeCommand(e.Logged.Body.(*wire.Body).Payload)
		resumed = tr.openTurn(c.result().turn())
		if migration := c.GetSchema().GetMigration(); migration != nil {
			s.Method = "migration " + migration.GetName()
		}
	} else if err := tr.checkSchema(); err != nil {
		return s, err
	}

	tr.executions = nil // no handler is running
	started, err := tr.m.stepTurn(context.Background(), e)
	if err != nil {
		return s, err
	}

	tr.turn = cmp.Or(started, resumed)
	if tr.turn != nil {
		describeTurn(&s, tr.turn)
	}
	tr.takeOutput(&s)
	return s, nil
}

// checkSchema returns an error if this release would misread the calls under the current record.
func (tr *Tracer) checkSchema() error {
	app := tr.m.app
	record := app.record.Load()
	if record == tr.checked {
		return nil
	}

	conflict := cmp.Or(schema.CheckMethods(record, app.Release(), app.CanUseKeys), schema.Check(record, app.Release()))
	if conflict != nil {
		return errors.New(conflict.Text)
	}
	tr.checked = record
	return nil
}

// openTurn returns the unfinished turn that entry k has started, or nil.
func (tr *Tracer) openTurn(k orderstate.OrderNum) *Turn {
	tr.m.steps.mu.Lock()
	defer tr.m.steps.mu.Unlock()
	return tr.m.steps.open[k]
}

// describeTurn adds the call of t to s. The turn is parked or has ended. A call is identified by
// its first entry, which for a stream is the opening.
func describeTurn(s *replay.Step, t *Turn) {
	s.Call = uint64(t.entry.OrderNum)
	s.Method = *t.name
	s.Keys = slices.Clone(t.keys)
	s.Principal = t.principal

	if t.stream != nil {
		s.Call = uint64(t.stream.openedAt)
		s.Method = t.stream.Method.Name
		s.Principal = wire.Principal(t.stream.caller)
	}
}

// decodeMessages adds the decoded request and result of t to s, which describes one replayed log
// entry to a test. The handler has returned, or is parked.
func (tr *Tracer) decodeMessages(s *replay.Step, t *Turn) {
	if t.stream != nil { // the entry belongs to a running stream
		decodeInput(s, t.stream, t.input)
		return
	}
	if t.isInput() { // a message for a stream that has ended, whose type is unknown
		return
	}

	// Timers and control entries, such as a session's expiry, have no request (body). A method that
	// this release lacks has no message types.
	isCall := t.body != nil && t.method != nil
	if isCall {
		if _, request, err := wire.SplitMetadata(t.body.Payload); err == nil {
			s.Request = decodeInto(t.method.NewRequest(), request)
		}
	}

	// A parked turn has no result yet, and a control entry never has one. A timer has only a
	// status.
	isParked := tr.openTurn(t.entry.OrderNum) != nil
	if isParked || t.reply == nil {
		return
	}
	s.Err = t.reply.Err()
	if isCall && s.Err == nil {
		s.Reply = decodeInto(t.method.NewReply(), t.reply.Payload)
	}
}

// decodeInput adds the request of a stream to s. in is nil if the entry aborts or resumes the call.
func decodeInput(s *replay.Step, st *Stream, in *streamInput) {
	if in == nil {
		return
	}

	isOnlyRequest := in.opens() && !st.Method.ClientStreams
	if isOnlyRequest || in.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE {
		s.Request = decodeInto(st.Method.NewRequest(), in.message)
	}
}

// decodeInto returns m with the given contents, or nil if they are malformed.
func decodeInto(m proto.Message, encoded []byte) proto.Message {
	if proto.Unmarshal(encoded, m) != nil {
		return nil
	}
	return m
}

// compare is the machine's Verify callback.
func (tr *Tracer) compare(r verify.Result) {
	want := tr.m.Checksums.Get(r.OrderNum)

	tr.mu.Lock()
	defer tr.mu.Unlock()
	tr.difference = cmp.Or(tr.difference, r.Difference(want))
	tr.unverified = want == verify.NoChecksum
}

func (tr *Tracer) addChange(c tables.Change) {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	tr.changes = append(tr.changes, replay.Change{Table: c.Table, Key: c.Key, Before: c.Old, After: c.Value})
}

func (tr *Tracer) addExecution(t Execution) {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	tr.executions = append(tr.executions, t)
}

// takeOutput moves the results of compare and addChange to s.
func (tr *Tracer) takeOutput(s *replay.Step) {
	tr.mu.Lock()
	defer tr.mu.Unlock()

	s.Difference = tr.difference
	s.Unverified = tr.unverified
	s.Changes = tr.changes

	tr.changes = nil
	tr.difference = ""
	tr.unverified = false
}

// decodeRow returns nil for a row that does not exist.
func (tr *Tracer) decodeRow(table string, value []byte) proto.Message {
	if value == nil {
		return nil
	}
	return decodeInto(newMessage(tr.m.app.catalog.Tables[table]), value)
}

// Hash implements replay.File.
func (tr *Tracer) Hash() ([]byte, error) {
	f, err := tr.m.fingerprint()
	if err != nil {
		return nil, err
	}
	return f.sum(io.Discard)
}

// Close implements replay.File.
func (tr *Tracer) Close() {
	_ = tr.m.discardParked() // fails only after Stop
	tr.m.Stop()
	tr.m.DrainStreams()
}
