package executor

import (
	"maps"
	"slices"

	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/replay"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// In a service with tables, an ordered stream has one key, which each of its turns locks. If its
// method has no key option, that is the empty key, which covers all rows. The streams of a key
// share a streamRuntime, so handlers of different keys run in parallel. They never park a turn,
// because a checkpoint could not rerun it.

// streamKeys returns the keys of a streaming call, or nil if the method has none. They are in the
// metadata if the client streams, and otherwise in the request.
func (m *Method) streamKeys(caller metadata.MD, request []byte) ([]string, error) {
	if m.ClientStreams {
		return m.MetadataKeys(caller)
	}
	return m.Keys(request)
}

// streamInput is a decoded message of a streaming call.
type streamInput struct {
	wire.Input
	message []byte
}

func (in *streamInput) opens() bool { return in.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN }

// streamOf returns the stream that a later message of the turn's session addresses.
func (t *Turn) streamOf(in *streamInput) orderstate.MessageID {
	return orderstate.MessageID{Session: t.arrival.Session, SeqNum: in.Stream}
}

// isInput reports whether the turn's entry is a message of a streaming call. Only an entry for a
// request has a body, and t.method is nil for an unknown method.
func (t *Turn) isInput() bool {
	if t.body == nil {
		return false
	}
	if t.body.Method == "" { // only the opening of a stream names its method
		return true
	}
	return t.method != nil && t.method.IsStreaming()
}

// bindInput prepares a new turn for a client's message on a stream. It decodes the message, and
// sets t.scope, which is what the turn will lock: the whole state (the initial value), the stream's
// key, or nothing.
//
// It leaves t.input nil if the message is invalid, so that the turn reaches no stream.
func (t *Turn) bindInput() {
	// With tables, the turn locks nothing unless it finds the key of a stream below.
	if t.m.HasTables() {
		t.scope = scopeNone
	}

	decoded, message, err := wire.ParseInput(t.body.Payload)
	in := &streamInput{decoded, message}
	opensUnknownMethod := in.opens() && t.method == nil
	switch {
	case err != nil || opensUnknownMethod: // the server rejects such messages
		return
	case !t.m.HasTables():
		// The turn locks the whole state.
	case !in.opens():
		// A later message locks the key with which its stream was opened.
		t.bindStream(t.streamOf(in))
	default:
		// The opening message determines the key.
		t.keys, t.invalid = t.method.streamKeys(in.Caller, message)
		if t.invalid != nil {
			return
		}
		t.scope = scopeKeys
		t.lock.Keys = t.keys
	}
	t.input = in
}

// NewAbortTurn returns the turn for an entry that aborts or resumes a stream. Without tables it
// locks the whole state. With tables it locks the stream's key, or nothing if the handler has
// returned.
func (m *Machine) NewAbortTurn(id orderstate.MessageID) *Turn {
	if !m.HasTables() {
		return m.newTurn(scopeState)
	}
	t := m.newTurn(scopeNone)
	t.bindStream(id)
	return t
}

// bindStream makes t lock the key of a stream whose handler is running. Replicas discard an ended
// stream at different times, and a backup must not wait for a key that the primary did not lock.
func (t *Turn) bindStream(id orderstate.MessageID) {
	if st := t.m.streams.get(id); st.isRunning() {
		t.scope = scopeKeys
		t.keys = st.runtime.keys()
		t.method = st.Method
		t.name = st.method()
		t.lock.Keys = t.keys
		t.lock.Method = st.Method.Name
	}
}

// lacksStreamKey reports whether the turn's message arrived before its stream was opened.
func (t *Turn) lacksStreamKey() bool {
	return t.input != nil && t.scope == scopeNone && t.m.streams.get(t.streamOf(t.input)).isRunning()
}

// streamKey returns the key of a stream's turn, which is empty if the stream has none.
func (t *Turn) streamKey() string {
	if t.keys == nil {
		return ""
	}
	return t.keys[0]
}

// runtimeFor returns the runtime for a new stream with the given key, which may be empty. A runtime
// runs the handlers of its streams one at a time. Without tables, all streams share one.
func (ss *streams) runtimeFor(key string) *streamRuntime {
	if !ss.m.HasTables() {
		return ss.streamRuntime
	}

	ss.mu.Lock()
	defer ss.mu.Unlock()
	rt := ss.byKey[key]
	if rt == nil {
		rt = newStreamRuntime(ss.m)
		rt.hasTables = true
		rt.key = key
		rt.turns = &ss.app.steps
		rt.trackIDs = true // for isForeignCaller
		rt.afterRun = afterKeyedRun
		ss.byKey[rt.key] = rt
	}
	return rt
}

// runtimes returns all runtimes, those of the keys in key order.
func (ss *streams) runtimes() (all []*streamRuntime) {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	for _, key := range slices.Sorted(maps.Keys(ss.byKey)) {
		all = append(all, ss.byKey[key])
	}
	return append(all, ss.streamRuntime)
}

// withRuntime calls f, which may run the handlers of rt as part of t. It removes a key's runtime
// when the last handler has returned.
func (t *Turn) withRuntime(rt *streamRuntime, f func()) {
	previous := rt.current
	rt.current = t
	rt.position.Discarded.Store(t.discarded)
	rt.limitToSlots(t.owned)
	defer func() {
		rt.current = previous
		if rt.hasTables && len(rt.handlers) == 0 {
			ss := t.m.streams
			ss.mu.Lock()
			defer ss.mu.Unlock()
			delete(ss.byKey, rt.key)
		}
	}()
	f()
}

// runWaiters resumes, after a unary handler of a service without tables, the streaming handlers
// whose conditions have become true.
func (t *Turn) runWaiters() {
	if rt := t.m.streams.streamRuntime; len(rt.waiting) > 0 {
		rt.position.CopyFrom(t.env.Position)
		t.withRuntime(rt, rt.runHandlers)
	}
}

// abortKeyed aborts the turn's stream and runs its handler to the end.
func (t *Turn) abortKeyed() {
	st := t.stream
	rt := t.stream.runtime
	rt.position.Reset(t.entry, t.m.secret)
	st.restartForCleanup(abortError(t.entry))
	st.abort(abortError(t.entry))
	rt.runHandlers()
	if st.isRunning() { // its coroutines are deadlocked, and would keep the session from expiring
		st.abandon()
		rt.runHandlers()
	}
}

// KeyedStreams returns the streams that must be aborted before a session expires. With tables, an
// expiry locks no key and therefore cannot run their handlers.
func (m *Machine) KeyedStreams(s orderstate.Session) (ids []orderstate.MessageID) {
	if m.HasTables() {
		for _, q := range m.RunningStreams(s) {
			ids = append(ids, orderstate.MessageID{Session: s, SeqNum: q})
		}
	}
	return ids
}

// isForeignCaller reports whether a handler of another key is calling. Identifying the goroutine is
// expensive, and necessary only while steps overlap. Without tables there are no keys. If none of
// rt's coroutines is running, the caller cannot be one of them.
func (rt *streamRuntime) isForeignCaller() bool {
	if !rt.hasTables {
		return false
	}
	steps := &rt.m.steps
	steps.mu.Lock()
	c := rt.running.Load()
	overlap := len(steps.begun) > 1
	steps.mu.Unlock()

	if c == nil {
		return true
	}
	return overlap && c.goroutineID.Load() != replay.GoroutineID()
}

// commit applies a streaming handler's buffered writes to the tables. It runs at each Send, Recv
// and Wait, and when the handler returns. After an invalid table operation it aborts the call
// instead.
func (st *Stream) commit() {
	// Without tables, the handler changes the state directly.
	if !st.runtime.hasTables {
		return
	}

	st.admitWrites() // drops the writes if they exceed the state quota
	t := st.runtime.current
	writes := st.turn.Tx.TakeWrites()
	err := st.turn.Tx.Err()

	switch {
	case err != nil:
		// The writes may rest on the failed operation, so drop them.
	case st.resume.active && !st.isAborted():
		// A restore is running the handler again, up to where it was blocked at the checkpoint. A
		// write on that way may repeat one that the checkpoint has, so it fails the resumption. The
		// writes of an aborted handler are new: they are its cleanup.
		if len(writes) > 0 {
			st.resume.deviated = true
			err = errUnresumed
		}
	case st.runtime.isIdle():
		// No log entry is running the handler, as when the replica ends it to discard its state. No
		// other replica makes these writes, so drop them.
	default:
		err = t.apply(writes)
	}

	if err != nil {
		st.abort(err)
	}
}

// rollback drops the handler's buffered writes.
func (st *Stream) rollback() {
	if st.runtime.hasTables {
		st.turn.Tx.TakeWrites()
	}
}
