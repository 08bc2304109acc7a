package model

import (
	"errors"
	"slices"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lifecycle"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// The steps below model additions to the in-sync set whose outcome is unknown. Such a write
// can commit at any time or never, and its sender does not learn which.

// addInSync commits the write with which replica i adds m to the in-sync set.
func (w *world) addInSync(i uint8, m member) error {
	return w.store.commit(record.AddInSync(w.view(w.store), uint64(w.replicas[i].acknowledged), m.expand()))
}

// unknownAdmissionSteps lists the steps that concern the admission of m by primary i, after
// BeginAdd. See primaryLoop.admitJoiner and primaryLoop.reaffirmInSync in package node.
func (w *world) unknownAdmissionSteps(i uint8, m member) {
	tr := w.tracker(i)
	p := tr.peer(m)
	if !p.IsMember() || p.IsRevoked() {
		return
	}

	// The write can still commit after the primary has abandoned it, until the joiner is evicted.
	w.try(step{actor: i, name: "commit the addition of", other: names[m.index]}, func() {
		_ = w.addInSync(i, m) // the result is lost
	})

	if p.Stage() == membership.Adding && !p.HasStream() {
		w.try(step{actor: i, name: "abandon adding", other: names[m.index]}, func() { w.apply(i, finishAdd{m}) })
	}

	// One goroutine both evicts and reaffirms members, so those writes do not overlap.
	isEvicting := w.replicas[i].evictions != [maxReplicas]incarnations{}
	if !isEvicting && slices.Contains(tr.Peers.UnresolvedEvictions(), p.Member) {
		w.try(step{actor: i, name: "reaffirm", other: names[m.index]}, func() {
			if w.addInSync(i, m) == nil {
				w.apply(i, reaffirm{m})
			}
		})
	}
}

type reaffirm struct{ member }

func (c reaffirm) run(_ *model, tr *tracker) outcome {
	tr.peer(c.member).SetEvictionUnknown(false)
	return outcome{}
}

// unknownAdoptionSteps lists the steps of the takeover of replica i while it does not know whether
// it has adopted peer j. See resolveAdoption in package node.
func (w *world) unknownAdoptionSteps(i, j uint8) {
	m := member{j, w.replicas[i].adopting[j]}
	w.try(step{actor: i, name: "commit the adoption of", other: names[j]}, func() {
		_ = w.addInSync(i, m) // the result is lost
	})

	// A repeated write that succeeds equals the step above, followed by a read.
	a := lifecycle.Adoption{Peer: m.expand(), Epoch: uint64(w.replicas[i].acknowledged), View: w.view(w.store)}
	_, a.WriteErr = record.AddInSync(a.View, a.Epoch, a.Peer)
	if a.WriteErr == nil {
		a.WriteErr = errUnreachable
	}
	w.try(step{actor: i, name: "read the adoption of", other: names[j]}, func() { w.resolveAdoption(i, j, a) })

	a.View = record.State{}
	a.ReadErr = errUnreachable
	w.try(step{actor: i, name: "fail to read the adoption of", other: names[j]}, func() { w.resolveAdoption(i, j, a) })
}

// resolveAdoption continues the takeover of replica i if the outcome of its adoption of j is known.
func (w *world) resolveAdoption(i, j uint8, a lifecycle.Adoption) {
	isKnown, err := a.Outcome()
	if !isKnown {
		return
	}

	r := &w.replicas[i]
	r.adopting[j] = 0
	switch {
	case err == nil:
		r.peers[j].incarnation = uint8(a.Peer.Incarnation)
	case errors.Is(err, record.ErrDeposed):
		w.stop(i)
	}
}

// checkMembersAreKnown tests that the primary knows every incarnation that the store lists as
// in-sync. It would not wait for another one, which could thus be elected without its writes.
func (w *world) checkMembersAreKnown() {
	r := &w.replicas[w.store.primary]
	if r.role != primary || r.acknowledged != w.store.epoch {
		return
	}

	for j := range w.size {
		m := member{j, w.store.inSync[j]}
		isBackup := m.incarnation != 0 && j != w.store.primary
		if isBackup && !slices.Contains(w.trackers[r.tracker].peers, m) {
			w.violation = "the store lists a member that the primary does not know"
		}
	}
}
