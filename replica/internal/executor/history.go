package executor

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protodelim"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// History is the State of a service that has no snapshots. It retains every executed entry, and
// restores the state by executing the entries on a new instance of the service. It is safe for
// concurrent use. On a nil History, Size and the methods that record entries do nothing.
type History struct {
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
	l.entries, l.size = append(l.entries, e), l.size+entryOverhead+len(e.GetMethod())+len(e.GetPayload())
	if len(e.GetSecret()) > 0 {
		l.secret = e.GetSecret()
	}
}

// NewHistory returns an empty history. replica.LogReplay documents the arguments.
func NewHistory(register func(grpc.ServiceRegistrar), limit int) *History {
	return &History{register: register, limit: limit}
}

// Size returns the size of the history in bytes.
func (h *History) Size() int {
	if h == nil {
		return 0
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.log.size
}

// checkLimit returns the status with which the primary rejects new calls if the history is full.
func (h *History) checkLimit() error {
	if h == nil || h.Size() < h.limit {
		return nil
	}
	return status.Errorf(codes.ResourceExhausted, "understudy: the replay log has reached its limit of %d bytes; "+
		"restart the replicas one at a time with a higher limit in replica.LogReplay", h.limit)
}

// record appends an entry whose step begins. Calls must be made in log order. body may be nil.
func (h *History) record(o orderstate.OrderInfo, answeredUpTo orderstate.SeqNum, body *Body, secret []byte) {
	if h == nil {
		return
	}
	e := &pb.ReplayEntry{OrderNum: uint64(o.OrderNum), FirstEpoch: uint64(o.First), Session: uint64(o.Session),
		SeqNum: uint64(o.SeqNum), Kind: uint32(o.Kind), Time: o.Time, Digest: o.Digest,
		AnsweredUpTo: uint64(answeredUpTo)}
	if body != nil {
		e.Method, e.Payload = body.Method, bytes.Clone(body.Payload) // it may be part of a larger buffer
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.log.dropped {
		return
	}
	if !bytes.Equal(secret, h.log.secret) {
		e.Secret = secret
	}
	before := h.log.size
	h.log.add(e)
	h.enforceLimit(before)
}

// canOmit reports whether entry k, which changes nothing, needs no record. Reads order such
// entries, and would otherwise fill the history.
func (h *History) canOmit(k orderstate.OrderNum) bool {
	if h == nil {
		return true
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.log.entries) == 0 {
		return false
	}
	last := orderstate.OrderNum(h.log.entries[len(h.log.entries)-1].GetOrderNum())
	return last < k && k-last < maxGap // a replay needs the first entry of a replaced group, and limits gaps
}

// minReserve is the least that a history may grow beyond its limit. It covers the last call that
// the primary accepted, and the result of that call.
const minReserve = 2 * wire.MaxMessage

// enforceLimit reports the thresholds that the history has crossed since it had the given size.
// Timers, open streams and sessions still add entries at the limit, so it drops the history rather
// than exhaust the memory of all replicas at once. The caller must hold h.mu.
func (h *History) enforceLimit(before int) {
	size, log := h.log.size, h.app.log
	if warn := h.limit / 4 * 3; before < warn && size >= warn {
		log.Warn("replay log is three quarters full; raise the limit of replica.LogReplay", "limit", h.limit)
	}
	if before < h.limit && size >= h.limit {
		log.Error("replay log is full; rejecting new writing calls", "limit", h.limit)
	}
	if size-h.limit > max(h.limit, minReserve) {
		h.log.entries, h.log.dropped = nil, true
		log.Error("dropped the replay log; no replica can join from this one", "limit", h.limit)
	}
}

func (h *History) setChecksum(k orderstate.OrderNum, checksum uint64) {
	h.update(k, func(e *pb.ReplayEntry) { e.Checksum = checksum })
}

func (h *History) markSkipped(k orderstate.OrderNum, task Task) {
	h.update(k, func(e *pb.ReplayEntry) { e.Skipped = append(e.Skipped, task.ID()) })
}

// update modifies entry k, whose step is running, unless it was omitted.
func (h *History) update(k orderstate.OrderNum, modify func(*pb.ReplayEntry)) {
	if h == nil {
		return
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, e := range slices.Backward(h.log.entries) {
		if e.GetOrderNum() == uint64(k) {
			modify(e)
		}
		if e.GetOrderNum() <= uint64(k) {
			return
		}
	}
}

// Snapshot implements State.
func (h *History) Snapshot() (func(io.Writer) error, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.log.dropped {
		return nil, errors.New("the replay log was dropped because it far exceeded the limit of replica.LogReplay")
	}
	entries := h.log.entries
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

// ErrReplayFailed is wrapped by the errors of History.Restore, which leave the state unchanged.
var ErrReplayFailed = errors.New("log replay failed")

// Restore implements State. It replaces the service's instance only after a verified replay.
func (h *History) Restore(from io.Reader) error {
	r := &rebuild{app: NewApp(nil, h.app.log, h.app.clock), live: h.app, services: map[string]any{}}
	r.app.Env = h.app.Env
	defer r.closeServices()
	h.register(r)
	err := r.bind(h.app.methods)
	if err == nil {
		err = r.replay(from, h.limit)
	}
	if err != nil {
		return fmt.Errorf("%w: %w", ErrReplayFailed, err)
	}
	r.swap(h.app.methods)
	h.mu.Lock()
	defer h.mu.Unlock()
	h.log = r.log
	h.enforceLimit(0)
	return nil
}
