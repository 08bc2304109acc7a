package node

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"os"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// run runs the incarnation until its end, and returns why it ended; then it must be closed. After a
// panic nothing is closed: to wait for the lock of member, for ever maybe, would hide the panic.
func (in *incarnation) run() error {
	view, err := in.firstView()
	if err != nil {
		return err
	}
	in.guard.update(view)
	bootstrap, err := in.shouldBootstrap(view)
	if err != nil {
		return err
	}
	if bootstrap && in.n.config.RecoverFrom != nil && in.n.recovered == nil {
		in.spawn(in.executeLoop)
		return in.recoverOldGroup(view)
	}
	if err := in.recoverOwnJournal(view, bootstrap); err != nil {
		return err
	}
	if !bootstrap && in.n.config.RecoverFrom != nil && in.recovery == nil && view.IsDown() {
		in.log.Warn("ignoring RecoverFrom: the journal's group was already replaced", "remedy", fmt.Sprintf(
			"start or recover the replicas of group %x; to discard its writes and recover this journal instead, "+
				"add replica.ReplaceGroup with that ID", view.Group.ID))
	}
	if err := in.register(view); err != nil {
		return err
	}
	in.m.ObserveView(view)
	in.startJournal()
	in.spawn(in.watchStore)
	in.spawn(in.executeLoop)
	in.spawn(in.watchdog)
	in.spawn(in.lazyUpdateLoop)
	in.spawn(in.resolveMismatches)
	if in.n.config.Standby != member.SemiActive {
		in.spawn(in.refreshLoop)
	}
	if bootstrap {
		if err := in.bootstrap(view, in.n.config.Replaces); err != nil {
			return err
		}
	}
	in.n.recovered = nil // another replica leads, and its state replaces the service's
	in.awaitRestartingPeers()
	return in.runBackup()
}

// watch keeps the view.
func (in *incarnation) watchStore() {
	for view := range in.n.store.Watch(in.ctx) {
		in.guard.update(view)
		in.m.ObserveView(view)
	}
}

// watchdog names the method of a turn that takes too long: a handler that waits for something
// outside holds up everyone.
func (in *incarnation) watchdog() {
	t := time.NewTicker(slowTurnThreshold)
	defer t.Stop()
	slow := in.n.app.WatchTurns()
	for {
		select {
		case <-t.C:
			if m, ok := slow(); ok {
				in.log.Warn("a turn takes long", "method", m, "longerThan", slowTurnThreshold)
			}
			if methods, waiting := in.n.app.SlowReads(); len(methods) > 0 {
				in.log.Warn("a read-only method takes long, and no turn is taken before it ends", "methods", methods,
					"longerThan", slowTurnThreshold, "waiting", waiting)
			}
		case <-in.ctx.Done():
			return
		}
	}
}

// idler does what is done lazily, for one part of the sessions after the other.
func (in *incarnation) lazyUpdateLoop() {
	t := time.NewTicker(lazyUpdateInterval / lazyUpdateShards)
	defer t.Stop()
	for shard := orderstate.Session(0); ; shard = (shard + 1) % lazyUpdateShards {
		select {
		case <-t.C:
			in.m.SendPeriodicUpdates(shard, lazyUpdateShards)
			if shard == 0 {
				in.peers.prune(in.m.View())
			}
		case <-in.ctx.Done():
			return
		}
	}
}

// executor executes what is ordered, one entry after the other. It goes on in a goroutine of its
// own if a handler ends this one.
func (in *incarnation) executeLoop() {
	returned := false
	defer func() {
		if !returned {
			in.spawn(in.executeLoop)
		}
	}()
	for in.ctx.Err() == nil {
		if state, secret := in.m.BeginRestore(); state != nil {
			in.restoreDeferred(state, secret)
			continue
		}
		in.m.Replay()
	}
	returned = true
}

// register publishes this incarnation. A predecessor of the same name whose lease hasn't run out is
// displaced only if it is proved to be gone.
func (in *incarnation) register(view election.State) error {
	me := election.Replica{Member: in.self, Addr: in.n.addr, PeerAddr: in.n.peerAddr, Host: hostID(),
		Passive: in.n.config.Standby != member.SemiActive, RecoveredFrom: in.recoveredFrom, Versions: in.n.config.Versions.String(),
		Protocol: in.n.config.Protocol}
	var displaces election.Member
	var waiting error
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
		alive, probeErr := in.probeNameHolder(taken.Holder)
		switch {
		case alive:
			return err
		case probeErr != nil: // it answers, or is proved to be gone, or its lease runs out
			if waiting == nil || waiting.Error() != probeErr.Error() {
				in.log.Warn(
					"the name is taken by a process that may be alive: waiting for its answer, or its lease's end",
					"holder", taken.Holder.Member.String(), "error", probeErr,
				)
			}
			waiting = probeErr
			if err := in.pauseBeforeRetry(0, nil); err != nil {
				return err
			}
			continue
		}
		in.log.Info("taking the name of a predecessor whose address this name's new process has", "predecessor",
			taken.Holder.Member.String())
		displaces = taken.Holder.Member
	}
}

// setRegistration records reg, and ends the incarnation if another process takes its name.
func (in *incarnation) setRegistration(reg election.Registration) {
	in.reg = reg
	in.spawn(func() {
		select {
		case <-reg.Lost():
			if err := reg.Err(); !errors.Is(err, election.ErrClosed) {
				in.end(err)
			}
		case <-in.ctx.Done():
		}
	})
}

// found makes the group, with this replica as its first primary, in the place of the one that an
// operator gives up (old), or of none, and leads it. It returns nil if this replica is to follow:
// another one was faster, or was handed over to.
func (in *incarnation) bootstrap(view election.State, old uint64) error {
	if err := in.checkCanBootstrap(); err != nil {
		return err
	}
	secret, id := newSecret(), randomID()
	group := election.Group{ID: id, Protocol: in.n.config.Protocol, Level: in.n.config.Level.String(),
		Durability: durabilityOf(in.n.config.Journal), Recovered: in.n.recovered != nil}
	if old != 0 {
		replaced := view.Group
		if origin := in.n.config.RecoverGroupID; group.Recovered && origin != old && !replaced.HasReplaced(origin) {
			replaced = replaced.Replacing(origin, election.Group{}) // its clients accept only a successor
		}
		group = group.Replacing(old, replaced)
		if p := view.Group.Protocol; wire.Supports(group.Protocol, p) {
			group.Protocol = p // which its clients speak
		}
	}
	epoch, err := in.n.store.Create(in.ctx, group, in.reg)
	for unknown := false; election.IsUnknown(err) || unknown && errors.Is(err, election.ErrExists); {
		unknown = true
		view, readErr := in.n.store.Read(in.ctx)
		switch {
		case readErr != nil:
			return readErr
		case view.Group.ID == id:
			epoch, err = view.Epoch, nil
		case view.Group.IsZero(), view.Group.ID == old: // it may take place later, so that this replica must know
			epoch, err = in.n.store.Create(in.ctx, group, in.reg)
		default:
			return nil
		}
	}
	if errors.Is(err, election.ErrExists) {
		return nil
	}
	if err != nil {
		return err
	}
	if state := in.n.recovered; state != nil {
		in.n.recovered = nil
		if err := in.machine.Import(in.ctx, state); err != nil {
			return err
		}
	} else {
		in.n.quarantine.Clear() // mismatches with the replaced group no longer matter
	}
	if err := in.initJournal(id, secret); err != nil {
		return err
	}
	began := in.n.clock() // the authority counts from the first read; this is only its order
	primary, err := in.m.Bootstrap(group, secret, orderstate.Epoch(epoch))
	if err != nil {
		return err
	}
	if group.Recovered {
		in.log.Warn("recovered the group from a journal", "replaced", fmt.Sprintf("%x", old),
			"group", fmt.Sprintf("%x", id), "orderNum", uint64(in.machine.Executed()))
	} else if old != 0 {
		in.log.Warn("began the group anew, without the state of the one that it replaces", "replaced",
			fmt.Sprintf("%x", old), "group", fmt.Sprintf("%x", id))
	}
	in.log.Info("made the group", "epoch", epoch)
	if err := (&primaryLoop{in, primary}).run(began, Failover{}); !errors.Is(err, member.ErrHandedOver) {
		return err
	}
	return nil
}

// firstView reads the store until it is believed.
func (in *incarnation) firstView() (election.State, error) {
	for {
		view, err := in.n.store.Read(in.ctx)
		if !storeguard.IsStale(err) {
			return view, err
		}
		in.m.ObserveView(election.State{StoreError: err})
		if err := in.pauseBeforeRetry(0, nil); err != nil {
			return election.State{}, err
		}
	}
}

// begins says whether this replica has to make the group: nobody has, or an operator wants it to be
// begun anew.
func (in *incarnation) shouldBootstrap(view election.State) (bool, error) {
	old := in.n.config.Replaces
	switch {
	case view.Group.IsZero():
		return true, nil
	case old == 0 || view.Group.HasReplaced(old):
		return false, nil
	case view.Group.ID != old:
		return false, startError{fmt.Errorf(
			"replica: ReplaceGroup names group %x, and the store has group %x, which hasn't replaced it; to "+
				"recover a journal in its place, stop it and pass its ID to ReplaceGroup beside RecoverFrom", old,
			view.Group.ID,
		)}
	case !view.IsDown():
		return false, startError{member.GroupNotDownError(old, view.InSync)}
	default:
		return true, nil
	}
}

// isAlive asks at the address of who holds this replica's name whether that incarnation is still
// there. It is gone, which is nil, only if another incarnation of that name answers there, in the
// group's name and with its credentials: an address has one process. That may be this process
// itself, if its address is fixed. Nothing else proves it: a refused connection, a failed handshake
// and silence can come from a firewall, other credentials, or another machine's loopback. Then
// there is the end of its lease.
func (in *incarnation) probeNameHolder(r election.Replica) (alive bool, probeErr error) {
	if host, _, err := net.SplitHostPort(r.PeerAddr); err != nil || isLocalHost(host) && r.Host != hostID() {
		return false, fmt.Errorf("replica: nothing is said about another machine by what answers here, at %s",
			r.PeerAddr)
	}
	peer, err := in.peers.client(r.PeerAddr)
	if err != nil {
		return false, err
	}
	ctx, cancel := context.WithTimeout(in.ctx, member.HeartbeatTimeout)
	defer cancel()
	resp, err := peer.PreVote(ctx, &pb.PreVoteRequest{})
	switch {
	case err != nil:
		return false, fmt.Errorf("replica: asking at %s: %w", r.PeerAddr, err)
	case resp.GetGroupName() != in.n.group || resp.GetReplica() != r.Name:
		return false, fmt.Errorf("replica: at %s answers %s of group %s", r.PeerAddr, resp.GetReplica(),
			resp.GetGroupName())
	}
	return resp.GetIncarnation() == r.Incarnation, nil
}

// onlyHere says whether a host means each machine itself.
func isLocalHost(host string) bool {
	ip := net.ParseIP(host)
	return host == "localhost" || ip != nil && (ip.IsLoopback() || ip.IsUnspecified())
}

// thisHost tells this machine's boot, and this process's network namespace, from all others: a
// loopback address is the same place within one only. Elsewhere than on Linux it is the host's
// name.
var hostID = sync.OnceValue(func() string {
	boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	namespace, nsErr := os.Readlink("/proc/self/ns/net")
	if err != nil || nsErr != nil {
		name, _ := os.Hostname()
		boot, namespace = []byte(name), ""
	}
	sum := sha256.Sum256(append(boot, namespace...))
	return hex.EncodeToString(sum[:8])
})
