package member

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// The values of pb.Event.Kind. See replica.EventKind.
const (
	EventCreation  = "creation"
	EventFailover  = "failover"
	EventHandover  = "handover"
	EventRestart   = "restart"
	EventReattach  = "reattach"
	EventJoin      = "join"
	EventEviction  = "eviction"
	EventDeparture = "departure"
)

const (
	maxEvents        = 64
	maxReasonBytes   = 256
	maxTimelineBytes = 256 << 10
)

// Timeline holds the group's latest events and its expected replicas. Operators and the state quota
// use it; the protocol never does. The primary changes it under the member's lock and sends each
// version to the backups, so a successor continues it. The zero value is empty.
type Timeline struct {
	current atomic.Pointer[pb.Timeline] // immutable
}

// Load returns the current version, which may be nil and must not be modified.
func (t *Timeline) Load() *pb.Timeline { return t.current.Load() }

// Reset empties the timeline for a new group.
func (t *Timeline) Reset() { t.current.Store(nil) }

// adopt stores a version from the primary, unless it is nil or oversized.
func (t *Timeline) adopt(v *pb.Timeline) {
	if v != nil && len(v.Events) <= maxEvents && proto.Size(v) <= maxTimelineBytes {
		t.current.Store(v)
	}
}

// receiveTimeline adopts the primary's version, which may be nil, and the quotas in it.
func (m *State) receiveTimeline(v *pb.Timeline) {
	if v == nil {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.primary() == nil { // otherwise the message precedes this replica's takeover
		m.Timeline.adopt(v)
		m.updateStateQuota()
	}
}

func (t *Timeline) add(e *pb.Event) {
	e.Reason = strings.ToValidUTF8(e.Reason[:min(len(e.Reason), maxReasonBytes)], "")
	old := t.Load()
	events := append(slices.Clone(old.GetEvents()), e)
	t.current.Store(&pb.Timeline{Events: events[max(0, len(events)-maxEvents):], Expected: old.GetExpected(),
		StateQuotas: old.GetStateQuotas()})
}

// expect adds the present replicas to the expected ones. Each new name takes the place of an absent
// one, because many deployments rename a replica when they replace it.
func (t *Timeline) expect(present []string) {
	names := slices.Clone(t.Load().GetExpected())
	isAbsent := func(name string) bool { return !slices.Contains(present, name) }
	for _, name := range present {
		switch i := slices.IndexFunc(names, isAbsent); {
		case slices.Contains(names, name):
		case i >= 0:
			names[i] = name
		default:
			names = append(names, name)
		}
	}
	t.setExpected(names)
}

func (t *Timeline) setExpected(names []string) {
	slices.Sort(names)
	old := t.Load()
	t.current.Store(
		&pb.Timeline{Events: old.GetEvents(), Expected: slices.Compact(names), StateQuotas: old.GetStateQuotas()})
}

func (m *State) recordEvent(e *pb.Event) {
	e.At = timestamppb.Now()
	e.Epoch = uint64(m.role.epoch())
	m.Timeline.add(e)
}

// RecordEviction adds an eviction during a takeover to the timeline.
func (m *State) RecordEviction(evicted election.Member, cause error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	// After a restart of the whole group, the timeline does not have the name yet.
	m.Timeline.setExpected(slices.Concat(m.Timeline.Load().GetExpected(), []string{evicted.Name}))
	m.recordEviction(evicted, cause)
}

// recordEviction adds the removal of a member to the timeline. A graceful stop is a departure.
func (m *State) recordEviction(evicted election.Member, cause error) {
	reason := strings.TrimPrefix(fmt.Sprint(cause), "replica: ")
	kind := EventEviction
	if errors.Is(cause, membership.ErrLeft) {
		kind = EventDeparture
	}
	m.recordEvent(&pb.Event{Kind: kind, Replica: evicted.Name, Reason: reason})
}

// RecordStart completes e, the start of this epoch, and adds it to the timeline. suspected is when
// the takeover began, or zero for a new group.
func (pr *Primary) RecordStart(e *pb.Event, suspected time.Time) {
	m := pr.m
	m.mu.Lock()
	defer m.mu.Unlock()
	e.Replica = m.Self.Name
	if !suspected.IsZero() {
		e.Duration = durationpb.New(time.Since(suspected))
	}
	m.Timeline.setExpected(append(pr.Backups.availableNames(), m.Timeline.Load().GetExpected()...))
	m.updateStateQuota()
	m.recordEvent(e)
}

// Forget makes this primary remove a replica that is not in-sync from the expected ones.
func (m *State) Forget(name string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	pr := m.servingPrimary()
	names := m.Timeline.Load().GetExpected()
	if pr == nil {
		return ErrNotPrimary
	}
	i := slices.Index(names, name)
	if i < 0 || slices.Contains(pr.Backups.availableNames(), name) {
		return fmt.Errorf("replica: cannot forget %.128q: it is unknown or still in-sync", name)
	}
	m.Timeline.setExpected(slices.Concat(names[:i], names[i+1:]))
	m.updateStateQuota()
	return nil
}

// availableNames returns the names of the primary and the in-sync backups that are not retained.
func (b *Backups) availableNames() []string {
	names := []string{b.m.Self.Name}
	for _, other := range b.tracker.Peers.Available() {
		names = append(names, other.Name)
	}
	return names
}

func (bs *BackupStream) sendTimeline(resp *pb.ReplicateResponse) {
	if t := bs.Primary.m.Timeline.Load(); t != bs.timeline {
		resp.Timeline = t
		bs.timeline = t
	}
}
