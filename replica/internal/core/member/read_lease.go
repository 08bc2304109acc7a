package member

import (
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// usesReadLease reports whether this primary obeys the read lease rule; see package lease. Below
// Stable, a successor waits longer for its clients anyway, because they may hold the only copy of a
// write. The level is that of the epoch, which a later record cannot change.
func (pr *Primary) usesReadLease() bool { return pr.start.GetLevel() == pb.Level_LEVEL_STABLE }

// requestReadLease adds the request for a read lease to a message that has a stamp.
func (bs *BackupStream) requestReadLease(resp *pb.ReplicateResponse) {
	if pr := bs.Primary; pr.usesReadLease() {
		resp.ReadLeaseNs = int64(pr.m.Timeouts().ReadLease(bs.peer.RTT()))
	}
}

// grantReadLease is the backup's side of requestReadLease. The next echo returns the grant.
func (u *Upstream) grantReadLease(resp *pb.ReplicateResponse) {
	// The limit keeps a malformed request from delaying a takeover.
	u.readLease = min(max(time.Duration(resp.GetReadLeaseNs()), 0), u.m.Timeouts().Lease())
	u.m.readGrant.Extend(u.epoch, u.readLease, u.stampedAt)
}

// verifyRead returns what the output of a read must wait for, so that it misses no write that a
// successor had acknowledged by time t. The result is zero if the output need not wait.
func (pr *Primary) verifyRead(s orderstate.Session, t time.Duration) verification {
	// The read of a stock client has had a read index.
	if !pr.usesReadLease() || pr.isOver() || pr.state.History().IsForwarding(s) {
		return verification{}
	}

	echoes := pr.peers().Echoes()
	if echoes.CoverRead(t) || pr.lease.RulesOutSuccessorAt(t) {
		return verification{}
	}

	// A backup is silent, so it may have taken over, and may no longer wait for this client. If it
	// has merely failed, it returns no read round either, so ask the store as well.
	signal(pr.storeReadDue)
	return verification{round: pr.beginRound(), at: t}
}

// StoreReadDue returns a channel that is signalled when a read waits for the next call of Confirm.
func (pr *Primary) StoreReadDue() <-chan struct{} { return pr.storeReadDue }
