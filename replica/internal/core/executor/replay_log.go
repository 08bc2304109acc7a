package executor

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protodelim"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
)

// ReplayLog is the Snapshotter of a service that has no snapshots. It retains every executed entry,
// and restores the state by executing the entries on a new instance of the service. It is safe for
// concurrent use. On a nil ReplayLog, Size and the methods that record entries do nothing.
type ReplayLog struct {
	app      *App // set by NewApp
	register func(grpc.ServiceRegistrar)
	limit    int // bytes

	mu  sync.Mutex // guards log
	log entryLog
}

// entryLog is a list of entries. An entry is constant once its step has ended.
type entryLog struct {
	entries []*pb.ReplayEntry
	size    int    // bytes
	secret  []byte // of the last entry
	dropped bool   // the entries far exceeded the limit
}

// entryOverhead approximates the memory of an entry without its method and payload.
const entryOverhead = 224

func (l *entryLog) add(e *pb.ReplayEntry) {
	l.entries = append(l.entries, e)
	l.size += entryOverhead + len(e.GetMethod()) + len(e.GetPayload())
	if len(e.GetSecret()) > 0 {
		l.secret = e.GetSecret()
	}
}

// NewReplayLog returns an empty log. replica.LogReplay documents the arguments.
func NewReplayLog(register func(grpc.ServiceRegistrar), limit int) *ReplayLog {
	return &ReplayLog{register: register, limit: limit}
}

// Size returns the size of the log in bytes.
func (l *ReplayLog) Size() int {
	if l == nil {
		return 0
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.log.size
}

// checkLimit returns the status with which the primary rejects new calls if the log is full. l is
// nil unless the service uses replica.LogReplay.
func (l *ReplayLog) checkLimit() error {
	if l == nil || l.Size() < l.limit {
		return nil
	}
	return admission.Reject(admission.Quota, time.Second, "the replay log has reached its limit of %d bytes; "+
		"restart the replicas one at a time with a higher limit in replica.LogReplay", l.limit)
}

// record appends an entry whose step begins in m. Calls must be made in log order. body may be nil.
func (l *ReplayLog) record(m *Machine, o orderstate.OrderInfo, answeredUpTo orderstate.SeqNum, body *wire.Body) {
	if l == nil {
		return
	}

	e := &pb.ReplayEntry{OrderNum: uint64(o.OrderNum), FirstEpoch: uint64(o.First), Session: uint64(o.Session),
		SeqNum: uint64(o.SeqNum), Kind: uint32(o.Kind), Time: o.Time, Digest: o.Digest,
		AnsweredUpTo: uint64(answeredUpTo), Protocol: m.Protocol()}
	if body != nil {
		e.Method = body.Method
		e.Payload = bytes.Clone(body.Payload) // it may be part of a larger buffer
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if l.log.dropped {
		return
	}

	// The secret seeds understudy.Rand, so a replay needs it. Store it only where it changes.
	if !bytes.Equal(m.secret, l.log.secret) {
		e.Secret = m.secret
	}
	before := l.log.size
	l.log.add(e)
	l.enforceLimit(before)
}

// canOmit reports whether entry k, which changes nothing, needs no record. Reads order such
// entries, and would otherwise fill the log.
func (l *ReplayLog) canOmit(k orderstate.OrderNum) bool {
	if l == nil {
		return true
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.log.entries) == 0 {
		return false
	}

	// A replay needs the entry at which a replaced group restarts its numbers, and rejects a gap of
	// more than MaxGap entries.
	last := orderstate.OrderNum(l.log.entries[len(l.log.entries)-1].GetOrderNum())
	return last < k && k-last < verify.MaxGap
}

// minReserve is the least that a log may grow beyond its limit. It covers the last call that
// the primary accepted, and the result of that call.
const minReserve = 2 * wire.MaxMessage

// enforceLimit reports the thresholds that the log has crossed since it had the given size.
// Timers, open streams and sessions still add entries at the limit, so it drops the log rather
// than exhaust the memory of all replicas at once. The caller must hold l.mu.
func (l *ReplayLog) enforceLimit(before int) {
	size := l.log.size
	log := l.app.log
	if warn := l.limit / 4 * 3; before < warn && size >= warn {
		log.Warn("replay log is three quarters full; raise the limit of replica.LogReplay", "limit", l.limit)
	}
	if before < l.limit && size >= l.limit {
		log.Error("replay log is full; rejecting new writing calls", "limit", l.limit)
	}
	if size-l.limit > max(l.limit, minReserve) {
		l.log.entries = nil
		l.log.dropped = true
		log.Error("dropped the replay log; no replica can join from this one", "limit", l.limit)
	}
}

func (l *ReplayLog) setChecksum(k orderstate.OrderNum, checksum uint64) {
	l.update(k, func(e *pb.ReplayEntry) { e.Checksum = checksum })
}

func (l *ReplayLog) markSkipped(k orderstate.OrderNum, execution Execution) {
	l.update(k, func(e *pb.ReplayEntry) { e.Skipped = append(e.Skipped, execution.ID()) })
}

// update modifies entry k, whose step is running, unless it was omitted. l is nil unless the
// service uses replica.LogReplay. The entries are sorted, so the search stops at k.
func (l *ReplayLog) update(k orderstate.OrderNum, modify func(*pb.ReplayEntry)) {
	if l == nil {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, e := range slices.Backward(l.log.entries) {
		if e.GetOrderNum() == uint64(k) {
			modify(e)
		}
		if e.GetOrderNum() <= uint64(k) {
			return
		}
	}
}

// Snapshot implements Snapshotter.
func (l *ReplayLog) Snapshot() (func(io.Writer) error, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.log.dropped {
		return nil, errors.New("the replay log was dropped because it far exceeded the limit of replica.LogReplay")
	}
	entries := l.log.entries
	return func(w io.Writer) error {
		buffered := bufio.NewWriter(w)
		for _, e := range entries {
			if _, err := protodelim.MarshalTo(buffered, e); err != nil {
				return err
			}
		}
		return buffered.Flush()
	}, nil
}

// ErrReplayFailed is wrapped by the errors of ReplayLog.Restore, which leave the state unchanged.
var ErrReplayFailed = errors.New("log replay failed")

// Restore implements Snapshotter. It replaces the service's instance only after a verified replay.
func (l *ReplayLog) Restore(from io.Reader) error {
	r := &rebuild{app: NewApp(nil, l.app.log, l.app.clock), live: l.app, services: map[string]any{}}
	r.app.Env = l.app.Env
	r.app.NewestProtocol = l.app.NewestProtocol
	defer r.closeServices()

	// The user's function creates the new instances, and registers them with r.
	l.register(r)
	err := r.bind(l.app.methods)
	if err == nil {
		err = r.replay(from, l.limit)
	}
	if err != nil {
		return fmt.Errorf("%w: %w", ErrReplayFailed, err)
	}

	r.swap(l.app.methods)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.log = r.log
	l.enforceLimit(0)
	return nil
}
