package member

import (
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// NullDue returns a channel that is signalled when SendNull should be called.
func (pr *Primary) NullDue() <-chan struct{} { return pr.push }

// SendNull queues a null message (order entries without a reply) and the relayed requests for each
// backup. At Stable it flushes the local journal last, because the backups' writes take longer.
func (pr *Primary) SendNull() {
	pr.m.mu.Lock()
	pr.pushPending = false
	pr.Backups.relayPending = false
	r := pr.state.Null()
	pr.countBatch(r)
	pr.m.mu.Unlock()

	// Seal the run once for all backups, and without mu, so that calls continue meanwhile.
	var sealed *pb.Run
	if r.Count > 0 {
		sealed = wire.RunToProto(pr.m.seal.Close(r), false)
	}

	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()

	// A stream can use that run only if it continues exactly there. A joiner needs the requests
	// too.
	for _, bs := range pr.Backups.streams {
		if bs.sent+1 == r.First && sealed != nil && !bs.isJoining() {
			bs.sendRelayed(pr.Backups)
			pr.Backups.sendOutcomes(bs, r.Entries)
			bs.sent = r.Last()
			bs.enqueueRun(sealed)
		} else {
			pr.Backups.catchUp(bs)
		}
		pr.Backups.sendExpedited(bs)
	}

	if pr.Backups.flushPending {
		pr.Backups.flushPending = false
		pr.m.flushJournal() // it may have been deposed meanwhile
	}
}

// Unsent returns a channel that is signalled when periodic calls of SendNullIfIdle must begin.
func (pr *Primary) Unsent() <-chan struct{} { return pr.unsent }

// signalUnsent signals Unsent if the log has an entry that the backups have not been sent.
func (pr *Primary) signalUnsent() {
	_, pr.checkingIdle = pr.state.Unpushed()
	if pr.checkingIdle {
		signal(pr.unsent)
	}
}

// SendNullIfIdle sends the backups the pending order entries if one has stayed unsent for two calls
// of this method. It counts calls because entry timestamps come from a wall clock that can jump.
// It returns false once no further call is needed until Unsent is signalled.
func (pr *Primary) SendNullIfIdle() (again bool) {
	pr.m.mu.Lock()

	// o is the oldest unsent entry. idleChecks holds the end of the log at the last two calls,
	// newest first.
	o, ok := pr.state.Unpushed()
	idle := ok && o.OrderNum <= pr.idleChecks[1]
	again = ok || pr.state.Last() != pr.idleChecks[0]
	pr.checkingIdle = again
	pr.idleChecks = [2]orderstate.OrderNum{pr.state.Last(), pr.idleChecks[0]}
	pr.m.mu.Unlock()
	if idle {
		pr.SendNull()
	}
	return again
}
