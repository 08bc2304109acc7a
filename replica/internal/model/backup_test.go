package model

import (
	"errors"
	"math/bits"
	"time"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lifecycle"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

var errUnreachable = errors.New("unreachable")

// poll returns the responses that replica i receives about an epoch, as in Member.PreVote.
func (w *world) poll(i uint8, epoch uint64, asked ...record.Replica) (p lifecycle.Poll) {
	for _, a := range asked {
		j := memberOf(a.Member).index
		if !w.reaches(i, j) {
			p = append(p, lifecycle.Response{Asked: a, Err: errUnreachable})
			continue
		}
		r := &w.replicas[j]
		p = append(p, lifecycle.Response{Asked: a, From: w.member(j).expand(), Epoch: uint64(r.acknowledged),
			PrimaryConnected: uint64(r.acknowledged) == epoch && (r.role > backup || r.role == backup && r.connected),
			TakingOver:       r.role == takingOver, Standing: w.standing(j)})
	}
	return p
}

func (w *world) isIncomplete(i uint8) bool {
	r := &w.replicas[i]
	return r.recovering && (w.distrustsJournals || len(r.log.expand().Missing(w.view(w.store))) > 0)
}

func (w *world) standing(i uint8) membership.Standing {
	return membership.LogIncomplete.If(w.replicas[i].role == backup && w.isIncomplete(i))
}

// start gathers the inputs for a replica without a state, as node.starter does.
func (w *world) start(i uint8) lifecycle.Start {
	s := lifecycle.Start{Name: names[i], View: w.view(w.store)}
	for n := range uint8(8) {
		if w.replicas[i].disk.owners.has(n) {
			s.Journal.Group = w.group.ID
			s.Journal.Incarnations = append(s.Journal.Incarnations, uint64(n))
		}
	}
	s.Poll = w.poll(i, 0, s.ToPoll()...)
	return s
}

func (w *world) restart(i uint8) {
	r := &w.replicas[i]
	decision := w.start(i).Next()
	r.role, r.incarnation = joining, w.unusedIncarnation(i)
	r.proof = r.disk.stable
	if decision.Action == lifecycle.StartRecover {
		r.role, r.recoveredFrom, r.recovering = backup, uint8(decision.InSync.Incarnation), true
		r.log, r.acknowledged, r.follows = r.disk.log, w.store.epoch, w.store.primaryMember()
		r.disk.owners |= setOf(r.incarnation)
	}
	w.store.registered[i] = r.registration
}

func (w *world) unusedIncarnation(i uint8) uint8 {
	used := setOf(w.store.inSync[i], w.store.registered[i].incarnation)
	for j := range w.size {
		r := &w.replicas[j]
		used |= setOf(r.peers[i].incarnation, r.adopting[i]) | r.evictions[i]
		if r.follows.index == i {
			used |= setOf(r.follows.incarnation)
		}
		for _, m := range w.trackers[r.tracker].peers {
			if m.index == i {
				used |= setOf(m.incarnation)
			}
		}
	}
	return uint8(bits.TrailingZeros8(^uint8(used | 1)))
}

// isPrimaryFor reports whether replica i can open a stream to m.
func (w *world) isPrimaryFor(i uint8, m member) bool {
	return w.member(m.index) == m && w.replicas[m.index].role == primary && w.reaches(i, m.index)
}

func (w *world) joinerSteps(i uint8) {
	r := &w.replicas[i]
	to := w.store.primaryMember()
	if r.connected {
		w.try(step{actor: i, name: "restore the snapshot"}, func() { w.restore(i, r.follows.index) })
		return
	}
	if w.start(i).Reconsider() != nil {
		w.try(step{actor: i, name: "give up joining"}, func() { w.stop(i) })
	}
	if !w.isPrimaryFor(i, to) || w.tracker(to.index).Peers.HasFormerIncarnation(w.member(i).expand()) {
		return
	}

	for donor := range w.size {
		if donor != to.index && !w.backupDonors {
			continue
		}
		w.try(step{actor: i, name: "join with the state of", other: names[donor]}, func() {
			r.follows = to
			r.connected = true
			w.apply(to.index, connect{w.member(i)})
			if w.mayDonate(donor, i) {
				w.restore(i, donor)
			}
		})
	}
}

// mayDonate reports whether joiner i can obtain its state from replica j now. See Primary.addStream
// in package member, and incarnation.fetchState in package node.
func (w *world) mayDonate(j, i uint8) bool {
	p := w.replicas[i].follows.index
	if j == p {
		return true
	}

	// A group of three has at most one such backup, so the choice of Donor is deterministic.
	tr := w.tracker(p)
	donor, ok := tr.Donor(w.view(w.store), "", tr.floor)
	isNamed := ok && donor.Member == w.member(j).expand()
	hasEnough := w.replicas[j].log.last() >= tr.peer(w.member(i)).Received()
	return isNamed && hasEnough && w.reaches(i, j)
}

// restore installs a donor's snapshot, unless a handler blocks it. See node.resetJournal.
func (w *world) restore(i, donor uint8) {
	r := &w.replicas[i]
	if p := r.follows.index; !w.inTurn(p) && w.checkJoin(i, p) {
		r.role = backup
		r.log = w.replicas[donor].log
		r.acknowledged = w.replicas[p].acknowledged
		r.disk = journal{r.log, r.log.writes, 0, setOf(r.incarnation, w.store.inSync[i])}
	}
}

func (w *world) backupSteps(i uint8) {
	r := &w.replicas[i]
	switch p := r.follows.index; {
	case r.campaign != 0:
		w.try(step{actor: i, name: "commit the election"}, func() { w.elect(i) })
	case lifecycle.RecoveryIsSuperseded(w.view(w.store), r.expand(i)):
		w.try(step{actor: i, name: "give up recovering"}, func() { w.stop(i) })
	case r.connected:
		w.try(step{actor: i, name: "receive the log"}, func() { w.receive(i) })
		w.try(step{actor: i, name: "acknowledge the snapshot"}, func() { w.report(i) })
	default:
		if w.isPrimaryFor(i, r.follows) {
			w.try(step{actor: i, name: "connect to", other: names[p]}, func() { w.resume(i, p) })
		}
		w.try(step{actor: i, name: "suspect", other: names[p]}, func() { w.campaign(i, 0) })
		w.try(step{actor: i, name: "keep suspecting", other: names[p]}, func() { w.campaign(i, time.Hour) })
	}
}

// resume opens the stream of a backup that has a state, as in Member.AcceptBackup.
func (w *world) resume(i, p uint8) {
	r := &w.replicas[i]
	to := &w.replicas[p]
	switch peer := w.tracker(p).peer(w.member(i)); {
	case peer != nil && peer.IsRetained() && r.acknowledged < to.acknowledged: // it waits for Prepare
	case peer == nil || !peer.IsMember() || peer.IsRevoked() || r.acknowledged != to.acknowledged:
		w.stop(i)
	case !to.log.has(r.log.writes) || !r.log.has(to.disk.checkpoint): // it has diverged, or is behind
		w.stop(i)
	default:
		r.connected = true
		r.recovering = false
		w.apply(p, connect{w.member(i)})
		if !w.backupDonors {
			w.receive(i)
		}
	}
}

func (w *world) receive(i uint8) {
	r := &w.replicas[i]
	r.log = w.replicas[r.follows.index].log
	w.report(i)
}

// report sends the primary the state of backup i.
func (w *world) report(i uint8) {
	r := &w.replicas[i]
	p := r.follows.index
	if w.apply(p, report{w.member(i), r.disk.epoch == r.acknowledged, r.log.last(), r.disk.last()}).admit {
		w.replicas[p].targets[i] = w.replicas[p].log.writes
	}
}

// campaign makes one attempt to replace the primary, as node.campaign does.
func (w *world) campaign(i uint8, waited time.Duration) {
	r := &w.replicas[i]
	view := w.view(w.store)
	c := lifecycle.Candidate{Self: r.expand(i), Epoch: uint64(r.acknowledged), Acknowledged: r.follows.expand(),
		AcknowledgedEpoch: uint64(r.acknowledged), Standing: w.standing(i), Read: true, Replayed: true, Listened: true,
		PreVote: lifecycle.PreVote{View: view, LogIncomplete: w.isIncomplete(i), Stable: true,
			MinInSync: w.floor().MinInSync, Recovering: r.recovering,
			Clients: lifecycle.Clients{Total: 1, OnlyGroups: w.callingGroup, Waited: waited}}}
	clientHasPrimary := w.member(r.follows.index) == r.follows && w.reachesClient(r.follows.index)
	if w.reachesClient(i) && !clientHasPrimary {
		c.Clients.Witnesses = 1
	}
	for {
		switch action, _ := c.Next(); action {
		case lifecycle.PingAcknowledged:
			c.AcknowledgedPing = w.ping(i, c.Acknowledged, c.AcknowledgedEpoch)
		case lifecycle.PingRecorded:
			c.RecordedPing = w.ping(i, view.Primary, view.Epoch)
		case lifecycle.PollPeers:
			c.Peers = w.poll(i, view.Epoch, c.Voters()...)
			c.Polled = true
		case lifecycle.Follow:
			r.follows = w.store.primaryMember()
			return
		case lifecycle.Rejoin:
			w.stop(i)
			return
		case lifecycle.Elect:
			w.checkCampaign()
			w.checkReachesSecondLog(i)
			if w.maxElections > 0 {
				if w.elections == w.maxElections {
					return
				}
				w.elections++
			}
			r.campaign = w.store.epoch
			r.keepFormer = r.recovering || w.floor().MustRetainPrimary(view, append(c.Witnesses(), names[i]))
			return
		default:
			return
		}
	}
}

func (w *world) ping(i uint8, m record.Member, epoch uint64) lifecycle.Ping {
	if r, ok := w.view(w.store).Locate(m); ok && w.poll(i, epoch, r)[0].PrimaryConnected {
		return lifecycle.PingAnswered
	}
	return lifecycle.PingFailed
}

// checkLateElection reports an election that deposes a live primary which no pre-vote has judged.
func (w *world) checkLateElection() {
	if p := w.store.primaryMember(); w.member(p.index) == p && w.reachesClient(p.index) {
		w.violation = "a live primary is deposed without a pre-vote"
	}
}

// checkCampaign reports an election that deposes a primary which could serve the client.
func (w *world) checkCampaign() {
	p := w.store.primaryMember()
	side := w.count(func(i uint8, _ *replica) bool { return w.store.inSync[i] != 0 && w.reaches(p.index, i) })
	isLive := w.member(p.index) == p && w.reachesClient(p.index)
	canServe := side >= w.floor().MinInSync
	if isLive && canServe {
		w.violation = "a live primary is deposed"
	}
}
