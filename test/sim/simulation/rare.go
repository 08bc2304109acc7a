package simulation

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/stats"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

// Coverage counts named events, to show which rare code paths a run exercised.
type Coverage struct {
	*counts
	headers headers
}

type counts struct {
	mu       sync.Mutex // guards the fields below
	n        map[string]int
	ended    map[uint64]time.Time // by session, when its client closed or crashed
	detached []detachment

	outboxFailures []outboxFailure
	effects        map[string]bool // the requests that have started a side effect

	provider provider   // has its own lock
	discards discardLog // has its own lock
	runs     runLog     // has its own lock
	audits   auditLog   // has its own lock

	nestedCalls map[string][]uint64 // by request, the order numbers at which it made a nested call
	discarded   map[uint64]bool     // the order numbers in the warning quotaDiscarded
}

// detachment is a logged event about a detached session. It is counted only if the session's client
// was still running.
type detachment struct {
	what    string
	session uint64
	at      time.Time
}

func newCoverage() Coverage {
	c := &counts{
		n:           map[string]int{},
		ended:       map[uint64]time.Time{},
		effects:     map[string]bool{},
		nestedCalls: map[string][]uint64{},
		discarded:   map[uint64]bool{},
	}
	return Coverage{c, headers{counts: c}}
}

func (c *counts) add(event string, n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.n[event] += n
}

func (c *counts) recordClientExit(session uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.ended[session] = time.Now()
}

// countDetached counts the sessions that were detached while their clients were running.
func (c *counts) countDetached() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, d := range c.detached {
		if left, ok := c.ended[d.session]; !ok || d.at.Before(left) {
			c.n[d.what]++
		}
	}
}

// Counts returns the number of occurrences of each event. It returns a copy, because running
// replicas still count events.
func (c Coverage) Counts() map[string]int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return maps.Clone(c.n)
}

const pacedClients = "informed idle clients of the epoch"

// Rare lists the events that must each occur at least once in a run of many seeds.
var Rare = slices.Concat([]string{
	"took over",
	pacedClients,
	"a takeover waited for sessions",
	"a takeover timed out on a disconnected session",
	"a takeover timed out on a connected session",
	"a takeover evicted a peer",
	copiesCounted,
	readCopiesCounted,
	slotMoved,
	moverCrashed,
	streamOutmoved,
	"evicted member",
	healthyPrimary,
	"added joiner to the in-sync set",
	"a primary was deposed",
	"a new process took its predecessor's name",
	"a reply from an old epoch was fenced",
	"a reply arrived after its lease expired",
	"a call was retried",
	"a duplicate was answered from the log",
	"a session ended with DataLoss",
	"a lost reply was reported as DataLoss",
	"a call's outcome was unknown",
	"a call of unknown outcome was executed",
	"a call was rejected",
	"a header exceeded half of the size limit",
	"a session's end was replicated",
	"a session was detached",
	"a takeover skipped a detached session",
	retriedOrdered,
	relayed,
	multiplexed,
	"a read was accepted",
	storeStale,
	"etcd data is no longer stale",
	"a call made while the store was stale succeeded",
	"a wall clock jumped",
	"the store was slow",
	"the store hung",
	"a hostile client's call was executed",
	"hostile client: withhold frames",
	"hostile client: forge frames",
	"hostile client: orphan frames",
	"hostile client: partial frame",
	"hostile client: forge order",
	"hostile client: future session",
	"the client history was linearizable",
	"a bidirectional stream survived a takeover",
	"a stream handler saw its caller leave",
	streamReconnected,
	handlerResumed,
	resumedWrongly,
	sampleRestored,
	handedOver,
	handedOverOnStop,
	passiveTookOver,
	upgraded,
	activated,
	calledInMigration,
	rolledBack,
	recovered,
	adopted,
	"fault: " + staleDirectory,
	"fault: " + slowDisk,
	"fault: " + stalls,
	"fault: " + isolateWithReader,
	fellBehind,
	caughtUp,
	moved,
	notMoved,
	callRolledBack,
	timerFired,
	timerRetried,
	taskEnded,
	taskRepeated,
	taskHastened,
	taskDiscarded,
	runningTaskDiscarded,
	quotaRefused,
	quotaResumed,
	waiterWoken,
	waitTimedOut,
	ranOnPrimary,
	readOutOfOrder,
	outboxArrived,
	outboxRejected,
	outboxUndone,
	stockRetried,
	greedyRejected,
	coldTookOver,
	logReplayed,
	writeApplied,
	forcedByCommand,
	reattached,
	reattachedAfterLoss,
	restoredFile,
	restoredJournal,
	replaced,
	raised,
	promoted,
	promotedReplay,
}, progressEvents, subscriberEvents, archiveEvents, mirrorEvents, mutualEvents)

func (c Coverage) failover(f replica.Failover) {
	if f.SessionsAwaited > 0 {
		c.add("a takeover waited for sessions", 1)
	}
}

// replica adds the final counters of a replica process.
func (c Coverage) replica(s replica.Status) {
	c.add("a duplicate was answered from the log", int(s.Duplicates))
	c.add("turns", int(s.Turns))
	c.add(relayed, int(s.Relayed))
	c.add(multiplexed, int(s.Multiplexed))
}

func (c Coverage) client(s transport.Stats) {
	c.add("a reply from an old epoch was fenced", int(s.Fenced))
	c.add("a reply arrived after its lease expired", int(s.Expired))
	c.add("a call was retried", int(s.Retries))
	c.add("a session ended with DataLoss", int(s.Lost))
	c.add("malformed", int(s.Malformed))
}

// handler returns a log handler that counts known messages and forwards all records to next.
func (c Coverage) handler(next slog.Handler) slog.Handler { return countingHandler{next, c} }

type countingHandler struct {
	slog.Handler
	c Coverage
}

func (h countingHandler) Enabled(_ context.Context, level slog.Level) bool {
	return level >= slog.LevelInfo
}

func (h countingHandler) Handle(ctx context.Context, r slog.Record) error {
	switch r.Message {
	case "took over", "evicted member", "added joiner to the in-sync set", "opened session", storeStale,
		"etcd data is no longer stale":
		h.c.add(r.Message, 1)
		r.Attrs(func(a slog.Attr) bool {
			if a.Key == "err" && strings.Contains(a.Value.String(), "falling behind") {
				h.c.add(fellBehind, 1)
			}
			if a.Key == "err" && strings.Contains(a.Value.String(), "cannot carry the writes") {
				h.c.add(thinLinkEvicted, 1)
			}
			return true
		})
	case "outbox call failed and is a dead letter":
		h.c.recordOutboxFailure(r)
	case quotaDiscarded:
		h.c.recordDiscard(r)
	case mismatched, negativeAccount, gapLogged, auditLogged, activated, slowHandedOver, pacedClients, probationLogged:
		h.c.add(r.Message, 1)
	case "recovered state from journal":
		h.c.add(recovered, 1)
	case "in-sync peer restarted from its journal":
		h.c.add(adopted, 1)
	case "catching up from journal":
		h.c.add(caughtUp, 1)
	case "evicting an unresponsive in-sync peer":
		h.c.add("a takeover evicted a peer", 1)
	case "replacing the registration of a stopped predecessor":
		h.c.add("a new process took its predecessor's name", 1)
	case "rejoining as a new incarnation":
		h.c.add("a primary was deposed", 1)
	case "session detached from backup":
		h.c.recordDetached("a session was detached", r)
	case "takeover skips detached session":
		h.c.recordDetached("a takeover skipped a detached session", r)
	case "takeover timed out waiting for session":
		r.Attrs(func(a slog.Attr) bool {
			if a.Key == "connected" && a.Value.Bool() {
				h.c.add("a takeover timed out on a connected session", 1)
			} else if a.Key == "connected" {
				h.c.add("a takeover timed out on a disconnected session", 1)
			}
			return true
		})
	}
	if h.Handler.Enabled(ctx, r.Level) {
		return h.Handler.Handle(ctx, r)
	}
	return nil
}

// recordDetached saves a log record about a detached session for countDetached.
func (c *counts) recordDetached(event string, r slog.Record) {
	c.mu.Lock()
	defer c.mu.Unlock()
	r.Attrs(func(a slog.Attr) bool {
		if a.Key == "session" {
			c.detached = append(c.detached, detachment{event, a.Value.Uint64(), r.Time})
		}
		return true
	})
}

func (h countingHandler) WithAttrs(as []slog.Attr) slog.Handler {
	return countingHandler{h.Handler.WithAttrs(as), h.c}
}
func (h countingHandler) WithGroup(name string) slog.Handler {
	return countingHandler{h.Handler.WithGroup(name), h.c}
}

// headers is a stats.Handler that measures the library's metadata on requests and replies.
type headers struct{ *counts }

// TagRPC implements stats.Handler.
func (h *headers) TagRPC(ctx context.Context, i *stats.RPCTagInfo) context.Context {
	if strings.HasPrefix(i.FullMethodName, "/"+streamService+"/") {
		h.add(streamAttempts, 1)
	}
	return ctx
}

// HandleRPC implements stats.Handler.
func (h *headers) HandleRPC(_ context.Context, s stats.RPCStats) {
	var values []string
	switch s := s.(type) {
	case *stats.OutHeader:
		values = s.Header.Get(wire.HeaderKey)
	case *stats.InTrailer:
		values = s.Trailer.Get(wire.HeaderKey)
		reply := new(wire.Header)
		if reply.FromMetadata(values) == nil && reply.RejectReason == pb.RejectReason_REJECT_REASON_RETRY_ORDERED {
			h.add(retriedOrdered, 1)
		}
	}
	for _, v := range values {
		h.measure(len(v))
	}
}

func (h *headers) measure(n int) {
	if n > wire.MaxHeader {
		h.add(tooLarge, 1)
	}
	if n > wire.MaxHeader/2 {
		h.add("a header exceeded half of the size limit", 1)
	}
}

const retriedOrdered = "a detached session's read was retried as an ordered call"

const (
	relayed     = "a primary relayed a request"
	multiplexed = "a call was multiplexed"
)

const storeStale = "etcd data is stale; keeping state and log, and suspending failover"

// Events of streaming calls.
const (
	streamAttempts    = "a streaming RPC was attempted"
	streamReconnected = "a streaming call resumed on a new RPC"
	handlerResumed    = "a joiner resumed a stream handler"
)

// Events of passive replicas and journals.
const (
	passiveTookOver = "a passive replica took over"
	recovered       = "a replica recovered from its journal"
	adopted         = "a takeover readmitted a restarted replica"
	caughtUp        = "a replica rejoined from its journal without a snapshot"
)

// Events of runs with two groups.
const (
	moved    = "a handler moved money between groups"
	notMoved = "a nested call did not reach the second group"
)

const tooLarge = "a header exceeded the size limit"

// TagConn implements stats.Handler.
func (h *headers) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }

// HandleConn implements stats.Handler.
func (h *headers) HandleConn(context.Context, stats.ConnStats) {}
