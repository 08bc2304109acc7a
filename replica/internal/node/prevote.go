package node

import (
	"context"
	"log/slog"
	"math"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica/internal/member"
	"github.com/understudy-rpc/understudy/replica/internal/membership"
)

// probeSample is how many clients a candidate asks to check the primary if one confirmation is
// enough. Asking thousands would compete with the takeover for CPU.
const probeSample = 16

// preVote is one attempt to distinguish a failed primary from an isolated candidate. etcd
// elects any in-sync replica that asks, and an isolated one would abandon the clients, and with
// them the acknowledged writes that it has not received. So a candidate needs witnesses: peers and
// clients that answer it and have lost the primary too. A reset, a refusal or a timeout is no
// answer. The pre-vote only delays elections; their safety does not depend on it.
type preVote struct {
	in        *incarnation
	suspicion *member.Suspicion
	began     time.Duration
	hung      bool // the primary's heartbeat timed out, as opposed to its connection being reset
}

// startPreVote probes clients, so that they check the primary while the candidate does.
func (in *incarnation) startPreVote(known election.State, hung bool) preVote {
	v := preVote{in, in.m.Suspect(known.Primary), in.n.clock(), hung}
	if len(known.InSync) > 2 {
		v.suspicion.Probe(probeSample)
	} else {
		v.suspicion.Probe(math.MaxInt)
	}
	return v
}

// decide reports whether the candidate may campaign against the primary of view. Before it returns
// false it pauses, so the caller can retry at once. peers is the number of peer witnesses.
func (v preVote) decide(ctx context.Context, view election.State, peers int) bool {
	clients := v.suspicion.Clients()
	holder, nameHeld := view.Replica(view.Primary.Name)
	registered := nameHeld && holder.Member == view.Primary
	restarted := nameHeld && !registered

	// Even a majority of the replicas can be isolated, so a client must confirm the failure.
	needed := 1
	switch majority := 2*(1+peers) > len(view.InSync); {
	case majority && (clients == 0 || restarted):
		return true
	case !majority:
		needed = clients/2 + 1
		v.suspicion.Probe(math.MaxInt)
	}

	// A live primary normally evicts the candidate during this wait, but not if its writes to
	// etcd are slow or MinInSync forbids it. Its registration shows that it is still running.
	timedOut := v.suspicion.ContinueWait() >= v.in.m.Timeouts().Witness()
	hasFloor := v.in.n.config.MinInSync > 1
	if timedOut && (!registered || clients == 0 && !hasFloor) {
		v.in.log.RateLimited(v.in.n.clock(), slog.LevelInfo,
			"campaigning without witnesses: too few peers and clients confirmed the primary's failure in time",
			"clients", clients)
		return true
	}
	witnessed := v.awaitClients(ctx, needed)
	if timedOut && !witnessed {
		v.in.log.RateLimited(v.in.n.clock(), slog.LevelWarn,
			"primary is unreachable but still registered; check this replica's network",
			"primary", view.Primary.String(), "peer_witnesses", peers, "clients", clients)
	}
	return witnessed
}

// awaitClients reports whether n clients confirm that the primary is down. The wait is short after
// a connection reset, so the backup can reconnect before it is evicted, and longer after a timeout.
func (v preVote) awaitClients(ctx context.Context, n int) bool {
	reconnect := min(member.RetryInterval, v.in.m.Timeouts().Reconnect(0))
	timeout := reconnect / 2
	if v.hung || v.in.n.clock()-v.began >= reconnect {
		timeout = 2 * v.in.m.PreVoteTimeout()
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return v.suspicion.AwaitWitnesses(ctx, n)
}

// pollPeers asks the other in-sync replicas whether they are connected to the primary, and returns
// those that answer. One that is connected vetoes the campaign. A process that recovered a member's
// journal, or took over the primary's name, is a witness but has no veto.
//
// A candidate whose recovered log may be incomplete also yields to any peer whose log may be
// complete, including one that does not answer: that peer may have compacted the missing entries.
func (v preVote) pollPeers(ctx context.Context, view election.State) (witnesses []string, vetoed bool) {
	incomplete := v.in.m.MayBeIncomplete()
	var polls sync.WaitGroup
	var mu sync.Mutex
	for _, m := range view.InSync {
		r, registered := view.Replica(m.Name)
		if !registered {
			r, _ = view.Locate(m)
		}
		if r.IsZero() || m.Name == v.in.self.Name || r.Member == view.Primary || !r.Is(m) && m != view.Primary {
			continue
		}
		polls.Go(func() {
			resp, _ := v.in.requestPreVote(ctx, r, view.Epoch) // nil without an answer
			mu.Lock()
			defer mu.Unlock()
			if resp.GetIncarnation() == r.Incarnation {
				witnesses = append(witnesses, r.Name)
			}
			s := membership.Standing(resp.GetStanding())
			preferred := incomplete && registered && s.HasGoodCopy() && s.MayLead()
			if r.Member == m && (resp.GetPrimaryConnected() || preferred) {
				vetoed = true
			}
		})
	}
	polls.Wait()
	return witnesses, vetoed
}

// withdraw removes the candidate's registration briefly. A primary whose lease has expired waits
// for every registered member, since one might have succeeded it before a rollback of etcd. The
// withdrawal is how a backup that reaches only etcd confirms that it knows no later epoch than that
// of view. The backup keeps its state and stays in the in-sync set.
func (in *incarnation) withdraw(view election.State) error {
	self := in.reg.Replica()
	if _, ok := in.m.Registered(view.Primary); !ok || in.n.store.Check(view) != nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(in.ctx, in.m.Timeouts().Confirmation())
	_ = in.reg.Close(ctx) // ignore a failure to deregister: the next call of withdraw tries again
	cancel()
	ctx, cancel = context.WithTimeout(in.ctx, in.m.Timeouts().Step())
	in.m.AwaitPrimaryChange(ctx, view)
	cancel()
	for in.m.View().Eligible(self) {
		reg, err := in.n.store.Register(in.ctx, self, election.Member{})
		if err == nil {
			in.setRegistration(reg)
			return nil
		}
		if err := in.pause(member.PollInterval); err != nil {
			return err
		}
	}
	return errEvicted
}
