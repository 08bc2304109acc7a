package model

import (
	"math/bits"
	"slices"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lifecycle"
)

// expand describes a log with the writes w. An epoch and an order number identify an entry, so each
// write appears to have an epoch of its own.
func (w writes) expand() lifecycle.Log {
	l := lifecycle.Log{Last: w.last()}
	for n := range 8 {
		if w.has(1 << n) {
			first := orderstate.OrderNum(len(l.Starts) + 1)
			l.Starts = append(l.Starts, orderstate.Start{Epoch: orderstate.Epoch(n + 1), First: first})
		}
	}
	return l
}

// proof returns the proof of a journal in which the writes w are stable.
func (w writes) proof() record.Proof {
	if w == 0 {
		return record.Proof{}
	}
	return record.Proof{Group: 1, Epoch: uint64(bits.Len8(uint8(w))), OrderNum: uint64(w.last())}
}

// A shownLog is a log that a takeover has seen.
type shownLog struct {
	writes
	isShown bool
}

func (r *replica) noteLog(of uint8, l log, isShown bool) {
	if isShown {
		r.shown[of] = shownLog{l.writes, true}
	}
}

// shownLogs returns lifecycle.PeerWait.Logs and HasUnseen.
func (r *replica) shownLogs() (logs []lifecycle.Log, hasUnseen bool) {
	for j, l := range r.shown {
		if l.isShown {
			logs = append(logs, l.expand())
		} else if r.peers[j].incarnation != 0 {
			hasUnseen = true
		}
	}
	return logs, hasUnseen
}

func (w *world) rollBack(i uint8) {
	disk := &w.replicas[i].disk
	w.rolledBack = disk.writes
	*disk = journal{owners: disk.owners}
}

// learnStable writes the stable point of primary i to its journal and to those of its backups.
func (w *world) learnStable(i uint8) {
	if !w.allows(rollback) {
		return
	}
	stable := w.replicas[i].log.writes
	for stable.last() > w.tracker(i).order.Stable() {
		stable &^= 1 << (bits.Len8(uint8(stable)) - 1)
	}
	for j := range w.size {
		r := &w.replicas[j]
		if (j == i || r.connected && r.follows == w.member(i)) && r.disk.has(stable) {
			r.disk.stable |= stable
		}
	}
}

// decideRollback returns what the elected replica i does about the proofs.
func (w *world) decideRollback(i uint8) (lifecycle.RollbackAction, record.Proof) {
	r := &w.replicas[i]
	if r.role < takingOver || !w.allows(rollback) {
		return lifecycle.Proceed, record.Proof{}
	}
	return lifecycle.Rollback{View: w.view(w.store), Epoch: uint64(r.acknowledged), Log: r.log.expand(),
		TakingOver: r.role == takingOver}.Next()
}

func (w *world) isRefuted(i uint8) bool {
	action, _ := w.decideRollback(i)
	return action != lifecycle.Proceed
}

// proofSteps performs the action of replica i, as node.proofLoop does.
func (w *world) proofSteps(i uint8) {
	switch action, proof := w.decideRollback(i); action {
	case lifecycle.RecordProof:
		w.try(step{actor: i, name: "record the proof"}, func() {
			for _, r := range w.store.registered {
				if r.proof.proof() == proof {
					w.store.proof = r.proof
				}
			}
		})
	case lifecycle.Resign:
		w.try(step{actor: i, name: "resign"}, func() { w.stop(i) })
	}
}

// finishCollecting ends a takeover that waits for no peer, if it may. See Takeover.Reconcile.
func (w *world) finishCollecting(i uint8) {
	switch {
	case w.peerWait(i).NeedsAllJournals():
		w.stop(i)
	case !w.isRefuted(i):
		w.completeTakeover(i)
	}
}

// provenStable returns the writes that the journals of running replicas prove to be stable.
func (w *world) provenStable() (proven writes) {
	for i := range w.size {
		if r := &w.replicas[i]; r.isRunning() {
			proven |= r.proof
		}
	}
	return proven
}

// checkStart tests the log with which replica i starts its epoch.
func (w *world) checkStart(i uint8) {
	r := &w.replicas[i]
	known := w.provenStable()
	if r.mayLag {
		known |= r.disk.stable
	}
	hasSeenRollback := slices.ContainsFunc(r.shown[:], func(l shownLog) bool {
		return l.isShown && !l.has(known)
	})
	hasSkippedPeer := slices.ContainsFunc(r.peers[:], func(p peer) bool { return p.state > answered })
	switch {
	case r.log.has(w.acknowledged | w.effect):
	case w.rolledBack == 0:
		w.violation = "a new primary lacks a write"
	case !r.log.has(w.provenStable()), hasSeenRollback && hasSkippedPeer && !w.undetected:
		w.violation = "a new primary lacks a write, although a journal proves the rollback"
	default:
		w.undetected = true
	}
}

// checkReply tests the log from which primary i replies.
func (w *world) checkReply(i uint8) {
	if !w.replicas[i].log.has(w.provenStable()) {
		w.violation = "a primary replies without a write that a journal proves to be stable"
	}
}

// checkJoin reports whether joiner i takes the state of primary p. See node.checkJoin.
func (w *world) checkJoin(i, p uint8) bool {
	stable := w.replicas[i].disk.stable
	group := w.replicas[p].log.writes
	starts := group.expand().Starts
	starts = append(starts, orderstate.Start{Epoch: 9, First: group.last() + 1}) // later writes are new ones
	if !lifecycle.MayReplaceJournal(stable.proof(), starts, w.group) {
		w.store.proof = stable
		w.stop(i)
		return false
	}
	if !group.has(stable) {
		w.violation = "a joiner overwrites a stable write"
	}
	return true
}

// awaitsOperator reports whether a proof stops the takeover of replica i for a good reason: the
// histories have forked, or no replica that can be elected has the stable writes.
func (w *world) awaitsOperator(i uint8) bool {
	action, _ := w.decideRollback(i)
	intact := w.count(func(j uint8, r *replica) bool { return w.isEligible(j) && r.disk.has(w.store.proof) })
	return action == lifecycle.AwaitEntries && w.rolledBack != 0 && (w.undetected || intact == 0)
}
