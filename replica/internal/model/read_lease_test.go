package model

import (
	"fmt"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/timeouts"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lease"
)

// A readLeaseState is a state of the read lease rule. Package lease makes the decisions.
//
// A primary at Stable sends stamps to two backups, whose round-trip times may change. Any message
// can be late or lost. Either backup can be elected at any time, also after it has missed the whole
// epoch. The primary reads the store until that moment, and its clock is as slow as the protocol
// permits. The search checks that the primary can answer no read at once from the time at which its
// successor stops waiting for a silent client.
type readLeaseState struct {
	now     uint8 // in clockSteps
	backups [2]readLeaseBackup

	isElected bool
	electedAt uint8
	servesAt  time.Duration // on the successor's clock
}

type readLeaseBackup struct {
	stampsLeft uint8
	request    lease.Return // in transit to the backup
	received   lease.Return // the newest that has arrived, with its grant
	answer     lease.Return // in transit to the primary
	grant      lease.Grant
	echo       lease.Echo // at the primary
	hasLeft    bool       // it has closed its stream, and was elected
}

const (
	clockStep      = 40 * time.Millisecond // less than the interval in which Echo skips returns
	lastStep       = 2
	readLeaseEpoch = 2
)

// backupTime returns the backups' clock reading at a step.
func backupTime(step uint8) time.Duration { return time.Hour + time.Duration(step)*clockStep }

// primaryTime converts a reading of the backups' clock, and rounds it up.
func primaryTime(t time.Duration) time.Duration { return (t*10 + 10) / 11 }

func readLeaseSteps(from readLeaseState, visit func(step, readLeaseState)) {
	try := func(actor int, name string, change func(s *readLeaseState)) {
		next := from
		change(&next)
		if next != from {
			visit(step{actor: uint8(actor), name: name, violation: next.check()}, next)
		}
	}

	if from.now < lastStep {
		try(0, "time passes", func(s *readLeaseState) { s.now++ })
	}
	for i, b := range from.backups {
		for _, rtt := range []time.Duration{0, 100 * time.Millisecond} {
			if b.stampsLeft > 0 && !from.isElected {
				name := fmt.Sprint("stamp for ", names[i+1], " with a round trip of ", rtt)
				try(0, name, func(s *readLeaseState) { s.sendStamp(i, rtt) })
			}
		}
		if b.request.Stamp != 0 && !b.hasLeft {
			try(i+1, "receive the stamp", func(s *readLeaseState) { s.receiveStamp(i) })
		}
		if b.received.Stamp != 0 && !b.hasLeft {
			try(i+1, "send the echo", func(s *readLeaseState) {
				s.backups[i].answer = b.received
				s.backups[i].received = lease.Return{}
			})
		}
		if b.answer.Stamp != 0 {
			try(0, "receive the echo of "+names[i+1], func(s *readLeaseState) {
				s.backups[i].echo.Receive(b.answer, primaryTime(backupTime(s.now)), timeouts.Set{})
				s.backups[i].answer = lease.Return{}
			})
		}
		if !from.isElected {
			try(i+1, "win the election", func(s *readLeaseState) { s.elect(i) })
			try(i+1, "forget the grant, and win the election", func(s *readLeaseState) {
				s.backups[i].grant = earlierGrant()
				s.elect(i)
			})
		}
	}
}

func (s *readLeaseState) sendStamp(i int, rtt time.Duration) {
	b := &s.backups[i]
	b.stampsLeft--

	stamp := primaryTime(backupTime(s.now))
	b.request = lease.Return{Stamp: stamp, Sent: stamp}
	b.request.ReadLease = timeouts.Set{}.ReadLease(rtt)
}

func (s *readLeaseState) receiveStamp(i int) {
	b := &s.backups[i]
	b.received = b.request
	b.request = lease.Return{}

	b.grant.Extend(readLeaseEpoch, b.received.ReadLease, backupTime(s.now))
}

func (s *readLeaseState) elect(i int) {
	b := &s.backups[i]
	b.hasLeft = true
	s.isElected = true
	s.electedAt = s.now

	s.servesAt = b.grant.ReadsEnd(readLeaseEpoch, backupTime(s.now), record.Group{})
	s.servesAt = max(s.servesAt, backupTime(s.now))

	// Nothing else of the backups matters from now on, apart from the echoes.
	for j := range s.backups {
		s.backups[j].grant = lease.Grant{}
		s.backups[j].stampsLeft = 0
	}
}

// check returns the violation in s, if any.
func (s *readLeaseState) check() string {
	if !s.isElected {
		return ""
	}

	primaryLease := lease.New(timeouts.Set{}, 0)
	primaryLease.Confirm(primaryTime(backupTime(s.electedAt)))
	var echoes lease.Echoes
	for _, b := range s.backups {
		echoes.Add(b.echo)
	}

	at := primaryTime(s.servesAt + time.Microsecond)
	if echoes.CoverRead(at) && primaryLease.IsValid(at) {
		return "a former primary answers a read while its successor serves"
	}
	return ""
}

// earlierGrant returns a grant of the previous epoch, which has ended by now. Like the empty grant
// of a restarted backup, it says nothing about the read leases that the primary holds.
func earlierGrant() (g lease.Grant) {
	g.Extend(readLeaseEpoch-1, time.Second, 0)
	return g
}

func TestReadLease(t *testing.T) {
	var initial readLeaseState
	for i := range initial.backups {
		initial.backups[i].stampsLeft = uint8(2 - i)
		initial.backups[i].grant = earlierGrant()
	}

	same := func(s readLeaseState) readLeaseState { return s }
	sp := space[readLeaseState]{initial: initial, steps: readLeaseSteps, key: same}
	if err := sp.search(); err != nil {
		t.Error(err)
	}
	t.Logf("%d states", len(sp.states))
}
