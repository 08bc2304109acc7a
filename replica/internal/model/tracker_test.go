package model

import (
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/internal/timeouts"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lease"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// The clock for failure detection stands still. An event that is dated longAgo has timed out.
const (
	longAgo = time.Second
	now     = time.Hour
)

// lagBegins dates the moment at which a disk is left behind.
func (m *model) lagBegins() time.Duration {
	if m.evictsSlowDisk {
		return longAgo
	}
	return now
}

// A tick is a reading of the clock for leases, which advances only while a successor waits.
type tick uint8

const firstTick = 1000 * time.Hour

func (m *model) elapsed(t tick) time.Duration {
	return firstTick + time.Duration(t)*lease.SuccessorWait(m.group)
}

// A tracker holds the library's state of one primary. It is immutable once it has an ID.
//
// The library cannot copy that state, so a tracker is derived from another by repeating all calls
// that led to it. Few distinct trackers exist, and each call on each of them runs only once.
type tracker struct {
	*membership.Tracker
	order *orderstate.Primary
	lease lease.Lease
	floor membership.Floor
}

// A trackerID is an index in model.trackers.
type trackerID int32

type trackerNode struct {
	*tracker
	calls []call
	peers []member // sorted
}

// trackerEpoch is the epoch in every tracker. The model compares the real epochs.
const trackerEpoch = 2

// A call changes a tracker. It must be comparable.
type call interface {
	run(*model, *tracker) outcome
}

// An outcome is the resulting tracker, with the actions that the primary must carry out.
type outcome struct {
	id            trackerID
	evict, expel  [maxReplicas]incarnations
	admit, revoke bool
}

func outcomeOf(r membership.Result) (o outcome) {
	for _, a := range r.Actions {
		switch m := memberOf(a.Peer.Member); a.Kind {
		case membership.Admit:
			o.admit = true
		case membership.Evict:
			o.evict[m.index] |= setOf(m.incarnation)
			o.revoke = errors.Is(a.Cause, membership.ErrBlocksJoiner)
		case membership.Expel:
			o.expel[m.index] |= setOf(m.incarnation)
		}
	}
	return o
}

type trackerCall struct {
	id trackerID
	call
}

func (m *model) call(id trackerID, c call) outcome {
	return m.outcomes.get(trackerCall{id, c}, func() (o outcome) {
		node := trackerNode{tracker: new(tracker), calls: append(slices.Clip(m.trackers[id].calls), c)}
		for _, c := range node.calls {
			o = c.run(m, node.tracker)
		}
		o.id = m.trackerIDs.get(encoder{}.string(node.tracker), func() trackerID {
			for _, id := range slices.Sorted(maps.Keys(node.Peers)) {
				node.peers = append(node.peers, memberOf(node.Peers[id].Member))
			}
			m.trackers = append(m.trackers, node)
			return trackerID(len(m.trackers) - 1)
		})
		return o
	})
}

func (tr *tracker) peer(m member) *membership.Peer { return tr.Peers.Get(m.expand()) }

// facts is the part of membership.Input that varies.
type facts struct{ serving, inTurn bool }

func (tr *tracker) input(f facts) membership.Input {
	return membership.Input{Now: now, Floor: tr.floor, Serving: f.serving, MaxLogBytes: 1 << 20,
		MaxLogEntries: 1 << 20, EffectWaits: f.inTurn, SnapshotNeedsHandlers: true}
}

// takeoverPeers returns the peers of a takeover, and those for which it still waits.
func takeoverPeers(all [maxReplicas]peer) (peers membership.Peers, waiting []orderstate.Replica) {
	peers = membership.Peers{}
	for i, p := range all {
		if p.incarnation == 0 {
			continue
		}
		switch added := peers.AddInSync(member{uint8(i), p.incarnation}.expand()); p.state {
		case awaited, dismissed:
			waiting = append(waiting, added.ID)
		case retained:
			peers.RetainUnanswered(added, nil, membership.Floor{MinInSync: 2 * maxReplicas})
		case skipped:
			added.Skip()
		}
	}
	return peers, waiting
}

type begin struct {
	peers            [maxReplicas]peer
	checkpoint, last orderstate.OrderNum
	electedAt        tick
	floor            membership.Floor
}

func (c begin) run(m *model, tr *tracker) outcome {
	former := must(orderstate.NewPrimary(must(orderstate.NewHistory(c.checkpoint, 0, nil, nil)), 1, 0, nil, 0))
	for former.Last() < c.last {
		former.OrderBarrier(0)
	}
	peers, _ := takeoverPeers(c.peers)
	var required []orderstate.Replica
	for id := range peers {
		required = append(required, id)
	}
	former.SetDurable(0, 0)
	tr.order = must(orderstate.NewPrimary(former.History(), trackerEpoch, 0, required, 0))
	tr.Tracker, _ = membership.NewTracker(tr.order, peers, timeouts.Set{}, longAgo)
	tr.floor = c.floor
	tr.lease = lease.New(timeouts.Set{}, m.elapsed(c.electedAt))
	tr.lease.Confirm(m.elapsed(c.electedAt))
	return outcome{}
}

type setFloor struct{ membership.Floor }

func (c setFloor) run(_ *model, tr *tracker) outcome {
	tr.floor = c.Floor
	return outcome{}
}

type orderWrite struct{}

func (orderWrite) run(_ *model, tr *tracker) outcome {
	tr.order.OrderBarrier(0)
	return outcome{}
}

type setDurable struct{ last orderstate.OrderNum }

func (c setDurable) run(m *model, tr *tracker) outcome {
	tr.order.SetDurable(trackerEpoch, c.last)
	tr.UpdateQuorum(tr.floor, m.lagBegins())
	return outcome{}
}

type connect struct{ member }

func (c connect) run(_ *model, tr *tracker) outcome {
	if p := tr.Connect(membership.Hello{Member: c.expand()}, tr.input(facts{})); p.IsJoining() {
		p.RecordSnapshotRequest(longAgo)
	}
	return outcome{}
}

type disconnect struct{ member }

func (c disconnect) run(_ *model, tr *tracker) outcome {
	return outcomeOf(tr.Disconnect(tr.peer(c.member), longAgo))
}

// report is a backup's message. It has an acknowledgement if the epoch's start is durable.
type report struct {
	member
	started       bool
	held, durable orderstate.OrderNum
}

func (c report) run(m *model, tr *tracker) outcome {
	p := tr.peer(c.member)
	tr.Report(p, membership.Report{Restored: true, Received: c.durable, Sent: tr.order.Last()}, 0, now)
	if !c.started {
		return outcome{}
	}
	r := must(tr.Acknowledge(p, membership.Ack{UpTo: c.durable, Held: c.held, HasClients: true}, tr.floor))
	tr.UpdateQuorum(tr.floor, m.lagBegins())
	return outcomeOf(r)
}

// heartbeat renews the lease from the connected peers, and from the store if that confirms it.
type heartbeat struct {
	at        tick
	confirmed bool
}

func (c heartbeat) run(m *model, tr *tracker) outcome {
	at := m.elapsed(c.at)
	for _, p := range tr.Peers {
		if p.HasStream() && p.HasAcknowledgedEpoch() {
			tr.Echo(p, lease.Return{Stamp: at, Sent: at}, at)
		}
	}
	if c.confirmed {
		tr.lease.Confirm(at)
	}
	tr.lease.Renew(lease.Evidence{Echoes: tr.Peers.Echoes()}, at)
	return outcome{}
}

type checkMembers struct{ facts }

func (c checkMembers) run(_ *model, tr *tracker) outcome {
	return outcomeOf(tr.CheckMembers(tr.input(c.facts)))
}

type finishEviction struct {
	member
	revoke bool
}

func (c finishEviction) run(_ *model, tr *tracker) outcome {
	cause := membership.ErrHeartbeatTimeout
	if c.revoke {
		cause = membership.ErrBlocksJoiner
	}
	r, _ := tr.FinishEviction(c.expand(), cause, now)
	return outcomeOf(r)
}

type beginAdd struct{ member }

func (c beginAdd) run(_ *model, tr *tracker) outcome {
	tr.BeginAdd(tr.peer(c.member))
	return outcome{}
}

type finishAdd struct{ member }

func (c finishAdd) run(_ *model, tr *tracker) outcome {
	p := tr.peer(c.member)
	if !p.HasStream() {
		return outcomeOf(tr.AbandonAdd(p, true))
	}
	return outcomeOf(tr.FinishAdd(p))
}
