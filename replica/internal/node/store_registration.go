package node

import (
	"context"
	"errors"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lifecycle"
)

// register publishes this incarnation in the store. It displaces an unexpired registration of the
// same name only if that process has provably stopped.
func (in *incarnation) register(view election.State) error {
	// The only in-sync replica may be serving under this name with an expired registration. Its
	// clients could not find it if this process took the name.
	if err := in.checkLonePrimary(view); err != nil {
		return err
	}

	me := election.Replica{Member: in.self, Addr: in.n.addr, PeerAddr: in.n.peerAddr, Host: hostID(),
		Passive: in.n.config.Standby != member.SemiActive, RecoveredFrom: in.recoveredFrom,
		Versions: in.n.config.Versions.String(), Durability: durabilityOf(in.n.config.Journal),
		Protocol: in.n.config.Protocol, Proof: in.proof, SupportsQuorumCommit: true}

	var displaces election.Member
	var waiting error // the last probe's error, so that repetitions are not logged
	for {
		reg, err := in.n.store.Register(in.ctx, me, displaces)
		var taken *election.NameTakenError
		switch {
		case err == nil:
			in.setRegistration(reg)
			return nil
		case !errors.As(err, &taken):
			return err
		}

		// The holder is usually this replica's crashed predecessor. But two processes may have been
		// given one name, and would then displace each other endlessly.
		holder := in.identify(taken.Holder)
		switch probeErr := holder.Inconclusive(); {
		case holder.IsAlive():
			return err
		case probeErr != nil: // retry until the probe is conclusive or the registration expires
			if waiting == nil || waiting.Error() != probeErr.Error() {
				in.log.Warn(
					"replica name is held by a process that may be alive; waiting for its registration to expire",
					"holder", taken.Holder.Member.String(), "err", probeErr,
				)
			}
			waiting = probeErr
			if err := in.pauseBeforeRetry(0, nil); err != nil {
				return err
			}
			continue
		}

		in.log.Info("replacing the registration of a stopped predecessor", "predecessor",
			taken.Holder.Member.String())
		displaces = taken.Holder.Member
	}
}

// checkLonePrimary returns an error if the only in-sync replica has this name and is serving with
// an expired registration. Its clients could not find it while another process holds its name.
func (in *incarnation) checkLonePrimary(view election.State) error {
	for _, r := range view.Unregistered {
		if r.Name != in.self.Name || !isOnlyInSync(view, r.Member) {
			continue
		}
		if in.identify(r).IsAlive() {
			return &election.NameTakenError{Holder: r}
		}
	}
	return nil
}

var errNameLost = errors.New("replica: another process has registered this replica's name")

// setRegistration records reg. If another process takes the name, as it can while the registration
// has expired, the incarnation takes it back or ends.
func (in *incarnation) setRegistration(reg election.Registration) {
	in.reg.Store(&reg)
	if in.ctx.Err() != nil {
		in.deregister() // close may have missed reg
	}
	in.spawn(func() {
		select {
		case <-reg.Lost():
		case <-in.ctx.Done():
			return
		}
		if errors.Is(reg.Err(), election.ErrClosed) {
			return
		}
		if err := in.reregister(reg.Replica()); err != nil {
			in.end(err)
		}
	})
}

// registration returns the newest registration. The incarnation must have registered.
func (in *incarnation) registration() election.Registration { return *in.reg.Load() }

// reregister registers self again. It returns errNameLost if the name has a holder that self may
// not displace. The next incarnation then exits or waits, like any process that finds its name
// taken.
func (in *incarnation) reregister(self election.Replica) error {
	var displaces election.Member
	for {
		reg, err := in.n.store.Register(in.ctx, self, displaces)
		if err == nil {
			in.setRegistration(reg)
			return nil
		}

		if taken, ok := errors.AsType[*election.NameTakenError](err); ok {
			if view, err := in.n.store.ReadOnce(in.ctx); err == nil {
				if !lifecycle.MayReclaimName(view, self, taken.Holder) {
					return errNameLost
				}

				// Retry at once, but only once for each holder, so that the loop cannot spin.
				if displaces != taken.Holder.Member {
					displaces = taken.Holder.Member
					continue
				}
			}
		}

		if err := in.pause(member.PollInterval); err != nil {
			return err
		}
	}
}

// deregister closes the registration of an incarnation that has ended, if it has one.
func (in *incarnation) deregister() {
	if reg := in.reg.Load(); reg != nil {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(in.ctx), member.PollInterval)
		defer cancel()
		_ = (*reg).Close(ctx) // best effort: the lease expires by itself
	}
}
