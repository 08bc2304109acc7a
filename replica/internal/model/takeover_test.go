package model

import (
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lifecycle"
)

// elect runs the transaction of a campaign, and begins the takeover.
func (w *world) elect(i uint8) {
	r := &w.replicas[i]
	c, err := record.Elect(w.view(w.store), w.member(i).expand(), uint64(r.campaign), r.keepFormer)
	if err == nil && r.campaign != w.store.epoch { // no pre-vote has judged this primary
		w.checkLateElection()
	}
	former := w.store.primary
	isDismissed := !r.keepFormer
	r.campaign = 0
	r.keepFormer = false
	if w.store.commit(c, err) != nil {
		return
	}
	w.beginTakeover(i, c.State)
	if p := &r.peers[former]; p.incarnation != 0 && isDismissed && w.floor().JournalsMayLag {
		p.state = dismissed
	}
}

// beginTakeover makes replica i, the primary of the record elected, wait for its peers.
func (w *world) beginTakeover(i uint8, elected record.State) {
	r := &w.replicas[i]
	r.role = takingOver
	r.mayLag = lifecycle.MayLag(elected)
	r.acknowledged = w.store.epoch
	r.follows = member{}
	r.electedAt = w.now
	r.noteLog(i, r.log, w.allows(rollback))
	for j, n := range w.store.inSync {
		if j != int(i) {
			r.peers[j].incarnation = n
		}
	}
}

// peerWait returns the inputs of the takeover of replica i that concern no particular peer.
func (w *world) peerWait(i uint8) lifecycle.PeerWait {
	r := &w.replicas[i]
	wait := lifecycle.PeerWait{Waited: lifecycle.Forever, Epoch: uint64(r.acknowledged),
		Acknowledged: uint64(r.acknowledged), Recovering: r.recovering, MayLag: r.mayLag,
		LogIncomplete: w.isIncomplete(i), Compared: r.compared, View: w.view(w.store), MinInSync: w.floor().MinInSync}
	wait.Logs, wait.HasUnseen = r.shownLogs()
	if !r.recovering {
		wait.Stable = r.disk.stable.last()
	}
	return wait
}

// skipDismissed does what the method of that name in package member does.
func (w *world) skipDismissed(i uint8) {
	for j, p := range w.replicas[i].peers {
		if p.state == dismissed && !w.peerWait(i).NeedsJournals() {
			w.replicas[i].peers[j].state = skipped
		}
	}
}

func (w *world) takeoverSteps(i uint8) {
	for j := range w.size {
		if w.replicas[i].adopting[j] != 0 {
			w.unknownAdoptionSteps(i, j)
			continue
		}
		if p := w.replicas[i].peers[j]; p.incarnation != 0 && p.state != answered {
			w.try(step{actor: i, name: "prepare", other: names[j]}, func() { w.prepareOrEvict(i, j) })
		}
	}
}

// prepare delivers the Prepare of replica i, and reports whether j responds. See Member.Prepare.
func (w *world) prepare(i, j uint8) bool {
	r := &w.replicas[i]
	to := &w.replicas[j]
	switch {
	case !w.reaches(i, j) || to.incarnation != r.peers[j].incarnation || to.acknowledged > r.acknowledged:
		return false
	case to.role != backup:
		w.stop(j)
		return false
	}
	w.disconnect(j)
	to.acknowledged, to.follows = r.acknowledged, w.member(i)
	return true
}

// prepareOrEvict makes one attempt, as the function of that name in package node does.
func (w *world) prepareOrEvict(i, j uint8) {
	r := &w.replicas[i]
	p := &w.replicas[i].peers[j]
	responded := w.prepare(i, j)
	r.compared = r.compared || responded && w.peerWait(i).DependsOnPeers()
	r.noteLog(j, w.replicas[j].log, responded && w.allows(rollback))
	if responded && w.replicas[j].log.has(r.disk.checkpoint) {
		w.merge(i, j)
		return
	}
	m := member{j, p.incarnation}.expand()
	view := w.view(w.store)
	wait := w.peerWait(i)
	wait.Peer = m
	wait.Behind = responded
	wait.Awaited = p.isAwaited()
	var err error
	switch action := wait.Next(); action {
	case lifecycle.AdoptPeer:
		recovered, _ := wait.Recovered()
		if w.unknownAdoptions {
			p.state = awaited // see Takeover.BeginAdoption
			r.adopting[j] = uint8(recovered.Incarnation)
			return
		}
		if err = w.store.commit(record.AddInSync(view, wait.Epoch, recovered)); err == nil {
			*p = peer{uint8(recovered.Incarnation), awaited}
		}
	case lifecycle.GiveUpPeer, lifecycle.EvictPeer:
		peers, waiting := takeoverPeers(r.peers)
		if action == lifecycle.GiveUpPeer && peers.RetainUnanswered(peers.Get(m), waiting, w.floor()) {
			p.state = retained
			if peers.Get(m).IsSkipped() {
				p.state = skipped
			}
		} else if err = w.store.commit(record.RemoveInSync(view, wait.Epoch, m)); err == nil {
			*p, w.revoked = peer{}, w.revoked || responded
		}
	case lifecycle.StepDown:
		err = record.ErrDeposed
	}
	if err != nil {
		w.stop(i)
	}
}

// merge adds the log of peer j to that of the takeover, or ends the takeover if it cannot.
func (w *world) merge(i, j uint8) {
	r := &w.replicas[i]
	from := &w.replicas[j]
	common := r.log.writes & from.disk.checkpoint
	switch {
	case w.peerWait(i).MustYield(common.last(), from.disk.checkpoint.last()), // see Takeover.compareLogs
		from.log.epoch > r.log.epoch && !from.log.has(r.log.writes):
		w.stop(i)
		return
	case from.log.epoch >= r.log.epoch && from.log.has(r.log.writes) && r.log.has(from.disk.checkpoint):
		r.log = from.log
	}
	r.peers[j].state = answered
}

func (w *world) completeTakeover(i uint8) {
	r := &w.replicas[i]
	if r.acknowledged == w.store.epoch {
		w.checkStart(i)
	}
	r.shown = [maxReplicas]shownLog{}
	r.role = primary
	r.follows = member{}
	r.recovering = false
	r.compared = false
	r.mayLag = false
	r.log.epoch = r.acknowledged
	w.apply(i, begin{r.peers, r.disk.checkpoint.last(), r.log.last(), r.electedAt, w.floor()})
	for j, p := range r.peers {
		if p.state == answered {
			r.peers[j] = peer{}
		}
	}
}
