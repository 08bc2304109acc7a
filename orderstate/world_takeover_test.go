package orderstate

import (
	"errors"
	"fmt"
	"maps"
	"slices"
)

func (w *world) crash(name, _, _ string) error {
	if r := w.replicas[Replica(name)]; r != nil {
		r.dead = true
		return nil
	}
	if s := w.sources[name]; s != nil {
		s.dead = true
		w.lossAllowed = true
		return nil
	}
	return fmt.Errorf("%w: crash: unknown process %s", errWorld, name)
}

// elect records a new primary in etcd and begins its takeover.
func (w *world) elect(name, _, _ string) error {
	r := w.replicas[Replica(name)]
	if r == nil || !w.eligible(r) {
		return fmt.Errorf("%w: elect: %s is not a live in-sync backup", errWorld, name)
	}
	delete(w.inSync, w.primary)
	w.epoch++
	w.primary = r.name
	t, err := r.backup.BeginTakeover(w.epoch, w.peers(r), w.level != "stable")
	if err != nil {
		return fmt.Errorf("an in-sync replica cannot take over: %w", err)
	}
	r.takeover = t
	w.logf("%s is elected in epoch %d", name, w.epoch)
	w.sendEpoch(r, w.peers(r), sorted(maps.Keys(w.sources)))
	return nil
}

func (w *world) sendEpoch(r *replica, peers []Replica, sources []string) {
	epoch := r.takeover.epoch
	for _, peer := range peers {
		w.send(string(r.name), string(peer), fmt.Sprint("epoch ", epoch), func() bool {
			return w.preparePeer(w.replicas[peer], r, epoch)
		})
	}
	for _, to := range sources {
		w.send(string(r.name), to, fmt.Sprint("epoch ", epoch), func() bool {
			return w.prepareSource(w.sources[to], r, epoch)
		})
	}
}

// resend repeats a new primary's epoch announcement or, after the takeover, the epoch's start.
func (w *world) resend(name, _, _ string) error {
	r := w.replicas[Replica(name)]
	if r == nil || r.dead || r.takeover == nil {
		return fmt.Errorf("%w: resend: %s has crashed or was never elected", errWorld, name)
	}
	if r.primary != nil {
		w.sendStart(r)
		return nil
	}
	peers, sessions := r.takeover.Waiting()
	var sources []string
	for _, n := range sessions {
		for _, to := range sorted(maps.Keys(w.sources)) {
			if w.sources[to].session == n {
				sources = append(sources, to)
			}
		}
	}
	w.sendEpoch(r, peers, sources)
	return nil
}

func (w *world) eligible(r *replica) bool {
	return !r.dead && w.inSync[r.name] && r.takeover == nil && r.primary == nil && w.primary != r.name
}

func (w *world) peers(r *replica) []Replica {
	return slices.DeleteFunc(sorted(maps.Keys(w.inSync)), func(p Replica) bool { return p == r.name })
}

func (w *world) preparePeer(p, r *replica, epoch Epoch) bool {
	if p.backup == nil || p.primary != nil {
		return true
	}
	known, err := p.backup.Prepare(epoch)
	if err != nil {
		w.logf("%s: %v", p.name, err)
		return true
	}
	starts := slices.Clone(p.backup.History().Starts())
	messages := slices.Collect(maps.Values(p.backup.h.messages.held))
	rs := runs(known, p.backup.h)
	w.logf("%s answers epoch %d with %s", p.name, epoch, w.list(rs))
	w.send(string(p.name), string(r.name), fmt.Sprint("answer ", epoch), func() bool {
		if r.primary != nil || r.takeover.Epoch() != epoch {
			return true
		}
		if err := r.takeover.MergePeer(starts, rs); err != nil {
			panic(fmt.Sprintf("%s: merge from %s: %v", r.name, p.name, err))
		}
		w.logAll(r, messages)
		r.takeover.FinishPeer(p.name)
		return true
	})
	return true
}

// logAll adds messages to r's takeover. It makes two passes, because a request is dropped if its
// session is still unknown, and a later message may open that session.
func (w *world) logAll(r *replica, messages []Message) {
	for range 2 {
		for _, m := range messages {
			r.takeover.AddMessage(m)
		}
	}
}

func (w *world) prepareSource(s *source, r *replica, epoch Epoch) bool {
	if s.state.NewEpoch(epoch) {
		s.at = epoch
		for _, c := range s.calls {
			c.replies = nil
		}
	} else if s.state.Epoch() != epoch {
		return true
	}
	var rs []Run
	for _, a := range s.state.PendingRemoteOrder() {
		rs = append(rs, w.unseal(a))
	}
	messages := s.messages()
	w.logf("%s answers epoch %d with %s", s.name, epoch, w.list(rs))
	w.send(s.name, string(r.name), fmt.Sprint("answer ", epoch), func() bool {
		if r.primary != nil || r.takeover.Epoch() != epoch {
			return true
		}
		if err := r.takeover.MergeSession(rs); err != nil {
			panic(fmt.Sprintf("%s: merge from %s: %v", r.name, s.name, err))
		}
		w.logAll(r, messages)
		r.takeover.FinishSession(s.session)
		return true
	})
	return true
}

func (s *source) messages() []Message {
	messages := make([]Message, len(s.calls))
	for i, c := range s.calls {
		messages[i] = c.message
	}
	return messages
}

// timeOut stops a takeover from waiting for a session. The old primary's lease has expired by then,
// so the client accepts no more replies from older epochs.
func (w *world) timeOut(name, target, _ string) error {
	r := w.replicas[Replica(name)]
	s := w.sources[target]
	if r == nil || r.takeover == nil || r.primary != nil || s == nil {
		return fmt.Errorf("%w: timeout: %s is not taking over, or %s is not a client", errWorld, name, target)
	}
	w.lossAllowed = w.lossAllowed || w.level != "stable"
	s.at = max(s.at, r.takeover.Epoch())
	r.takeover.FinishSession(s.session)
	return nil
}

// evict removes a replica from the in-sync set in etcd, and then from the required set.
func (w *world) evict(name, target, _ string) error {
	r := w.replicas[Replica(name)]
	out := Replica(target)
	if r == nil || r.dead || w.primary != r.name || out == r.name || w.replicas[out] == nil {
		return fmt.Errorf("%w: evict: %s is not the live primary, or %s is not its peer", errWorld, name, target)
	}
	delete(w.inSync, out)
	switch {
	case r.primary != nil:
		if _, member := r.primary.Acknowledged(out); !member {
			return nil
		}
		if changes := r.primary.Remove(out); changes.Stable {
			w.logf("%s: stable up to %d", name, r.primary.Stable())
		}
		w.sendRequired(r)
	default:
		r.takeover.RemovePeer(out)
	}
	return nil
}

// oldStore returns an evicted replica to the in-sync set, as restoring an etcd backup would.
func (w *world) oldStore(target, _, _ string) error {
	r := w.replicas[Replica(target)]
	if r == nil || w.inSync[r.name] {
		return fmt.Errorf("%w: oldstore: replica %s is unknown or already in-sync", errWorld, target)
	}
	w.inSync[r.name] = true
	w.storeRestored = true
	w.lossAllowed = true
	return nil
}

// sendRequired sends the required set to the clients.
func (w *world) sendRequired(r *replica) {
	number, members := r.primary.Required()
	epoch := r.primary.Epoch()
	w.logf("%s: required set %d is %v", r.name, number, members)
	for _, to := range sorted(maps.Keys(w.sources)) {
		s := w.sources[to]
		w.send(string(r.name), to, fmt.Sprint("required ", members), func() bool {
			s.state.Require(epoch, number, members)
			w.deliverReplies(s)
			return true
		})
	}
}

// complete finishes a takeover, unless it is still waiting for responses.
func (w *world) complete(name, _, _ string) error {
	r := w.replicas[Replica(name)]
	if r == nil || r.dead || r.takeover == nil || r.primary != nil {
		return fmt.Errorf("%w: complete: %s has no takeover in progress", errWorld, name)
	}
	if peers, sessions := r.takeover.Waiting(); len(peers)+len(sessions) > 0 {
		w.logf("%s waits for %v %v", name, peers, sessions)
		return nil
	}
	p, tail, err := r.takeover.Complete(w.max)
	if fenced := (*FencedError)(nil); errors.As(err, &fenced) {
		w.logf("%s: %v", name, err)
		return nil
	}
	if err != nil {
		return fmt.Errorf("an in-sync replica cannot take over: %w", err)
	}
	r.primary = p
	r.backup = nil
	w.logf("%s: epoch %d starts at %d", name, p.Epoch(), p.First())
	w.executeAll(r, tail)
	w.sendStart(r)
	return nil
}

// sendStart sends the epoch's start, the unstable entries and the messages to the peers.
func (w *world) sendStart(r *replica) {
	p := r.primary
	epoch := p.Epoch()
	first := p.First()
	push := p.Push(p.Stable())
	starts := slices.Clone(p.h.Starts())
	messages := slices.Collect(maps.Values(p.h.messages.held))
	_, members := p.Required()
	for _, m := range members {
		b := w.replicas[m]
		w.send(string(r.name), string(m), fmt.Sprint("start ", epoch), func() bool {
			if b.backup == nil || b.primary != nil {
				return true
			}
			if _, err := b.backup.Start(epoch, first, starts); err != nil {
				if d := (*DivergedError)(nil); errors.As(err, &d) && w.inSync[b.name] {
					panic(fmt.Sprintf("%s is in-sync: %v", b.name, err))
				}
				w.logf("%s: %v", b.name, err)
				return true
			}
			for _, m := range messages {
				b.backup.AddMessage(m)
			}
			w.deliverRun(b, push)
			w.execute(b)
			w.attachAll(b)
			return true
		})
	}
}

// serve sends the epoch's start to the clients if the primary is ready. They retry their calls.
func (w *world) serve(name, _, _ string) error {
	r := w.replicas[Replica(name)]
	if r == nil || r.dead || r.primary == nil {
		return fmt.Errorf("%w: serve: %s is not a live primary", errWorld, name)
	}
	p := r.primary
	if !p.ReadyToServe() {
		w.logf("%s is not ready to serve", name)
		return nil
	}
	epoch := p.Epoch()
	first := p.First()
	stable := p.Stable()
	starts := slices.Clone(p.History().Starts())
	for _, to := range sorted(maps.Keys(w.sources)) {
		s := w.sources[to]
		w.send(name, to, fmt.Sprint("start ", epoch), func() bool {
			s.state.NewEpoch(epoch)
			s.at = max(s.at, epoch)
			err := s.state.Start(epoch, first, stable, starts)
			if fenced := (*FencedError)(nil); errors.As(err, &fenced) {
				return true
			}
			if err != nil {
				w.end(s, err)
				return true
			}
			w.deliverReplies(s)
			for _, c := range s.calls {
				if !c.done {
					w.issue(s, c.message)
				}
			}
			return true
		})
	}
	return nil
}

// reconnect opens a new stream from a client, which resends all its messages and announcements.
func (w *world) reconnect(name, to, _ string) error {
	s := w.sources[name]
	r := w.replicas[Replica(to)]
	if s == nil || s.dead || s.sessionErr != nil || r == nil {
		return fmt.Errorf("%w: reconnect: %s is not a live client, or %s is not a replica", errWorld, name, to)
	}
	list, now := s.state.Multicast(0)
	s.reflected[r.name] = now
	w.send(name, to, "all", func() bool {
		if r.primary != nil {
			return true
		}
		for _, m := range s.messages() {
			r.backup.AddMessage(m)
		}
		for _, a := range list {
			w.deliverRun(r, w.unseal(a))
		}
		w.execute(r)
		return true
	})
	return nil
}

// join creates a replica from a donor's snapshot and adds it to the required set.
func (w *world) join(name, primary, donor string) error {
	r := w.replicas[Replica(primary)]
	d := w.replicas[Replica(donor)]
	if r == nil || r.dead || r.primary == nil || d == nil || d.dead || w.replicas[Replica(name)] != nil ||
		w.primary != r.name || d.history().epochs.newest() != w.epoch {
		return fmt.Errorf("%w: join: %s already exists, or its primary or donor is down or outdated", errWorld, name)
	}
	r.primary.Require(Replica(name))
	w.sendRequired(r)
	h := d.history()
	k := OrderNum(len(d.executed))
	joined := &replica{
		name: Replica(name), executed: slices.Clone(d.executed), joining: k,
		backup: must1(NewBackup(must1(NewHistory(k, h.TimeAt(k), h.Starts(), h.SessionStates(k))), w.epoch,
			r.primary.First())),
	}
	w.replicas[joined.name] = joined
	w.logf("%s joins with %s's snapshot at %d", name, donor, k)
	// Copy the donor's entries after the snapshot. They are valid in the current epoch.
	log := Run{Envelope: Envelope{Epoch: w.epoch, EpochFirst: r.primary.First(), First: k + 1}}
	for _, o := range h.Above(k) {
		log.Entries = append(log.Entries, o.OrderInfo)
	}
	log.Count = len(log.Entries)
	w.deliverRun(joined, log)
	for range 2 {
		for _, m := range h.messages.held {
			joined.backup.AddMessage(m)
		}
	}
	w.execute(joined)
	w.attachAll(joined)
	return nil
}

// admit adds a joiner to the in-sync set if it has caught up and its snapshot is stable.
func (w *world) admit(name, primary, _ string) error {
	r := w.replicas[Replica(primary)]
	j := w.replicas[Replica(name)]
	if r == nil || r.primary == nil || r.dead || j == nil || w.primary != r.name {
		return fmt.Errorf("%w: admit: %s is not the live primary, or %s is not a replica", errWorld, primary, name)
	}
	if k, ok := r.primary.Acknowledged(j.name); ok && k >= r.primary.Last() && r.primary.Stable() >= j.joining {
		w.inSync[j.name] = true
		w.logf("%s is in-sync", name)
	} else {
		w.logf("%s holds %d, of %d; its snapshot is at %d, stable is %d", name, k, r.primary.Last(), j.joining,
			r.primary.Stable())
	}
	return nil
}

// expire ends a session.
func (w *world) expire(name, target, _ string) error {
	r := w.replicas[Replica(name)]
	s := w.sources[target]
	if r == nil || r.primary == nil || s == nil {
		return fmt.Errorf("%w: expire: %s is not a primary, or %s is not a client", errWorld, name, target)
	}
	if o, v, _ := r.primary.Expire(s.session, w.tick()); v == Fresh {
		w.logf("%s ends %s's session as %d", name, target, o.OrderNum)
		w.executeOne(r, Ordered{OrderInfo: o})
	}
	return nil
}

// abort ends the streaming call that the labelled message opened.
func (w *world) abort(name, label, _ string) error {
	r := w.replicas[Replica(name)]
	id := MessageID{}
	for named, as := range w.names {
		if as == label {
			id = named
		}
	}
	if r == nil || r.primary == nil || id.SeqNum == 0 {
		return fmt.Errorf("%w: abort: %s is not a primary, or %s is not a known call", errWorld, name, label)
	}
	o, v, changes := r.primary.OrderAbort(id.Session, id.SeqNum, CallerGone, w.tick())
	if v != Fresh {
		w.logf("%s cannot abort %s: its session is %v", name, label, v)
		return nil
	}
	w.logf("%s orders the abort of %s as %d", name, label, o.OrderNum)
	w.executeControl(r, o, changes)
	return nil
}

// barrier orders a checkpoint barrier.
func (w *world) barrier(name, _, _ string) error {
	r := w.replicas[Replica(name)]
	if r == nil || r.primary == nil {
		return fmt.Errorf("%w: barrier: %s is not a primary", errWorld, name)
	}
	o, _, changes := r.primary.OrderBarrier(w.tick())
	w.logf("%s orders a barrier as %d", name, o.OrderNum)
	w.executeControl(r, o, changes)
	return nil
}

// effect orders the result of a side effect and sends it to the backups.
func (w *world) effect(name, label, _ string) error {
	r := w.replicas[Replica(name)]
	if r == nil || r.primary == nil {
		return fmt.Errorf("%w: effect: %s is not a primary", errWorld, name)
	}
	w.now++
	o, changes := r.primary.OrderCommand(uint64(w.now), nil, 1, w.now)
	m, _ := r.primary.h.Lookup(o.Message())
	w.names[o.Message()] = label
	w.logf("%s orders effect result %s as %d", name, label, o.OrderNum)
	if n := len(r.replies); n > 0 { // the effect belongs to the latest call
		r.replies[n-1].orderNum = o.OrderNum
	}
	for _, to := range sorted(maps.Keys(w.replicas)) {
		if other := w.replicas[to]; other != r {
			w.send(name, string(to), label, func() bool {
				if other.backup != nil {
					return w.frame(other, m, nil)
				}
				return true
			})
		}
	}
	w.executeControl(r, o, changes)
	return nil
}

// executeControl executes a control entry at the primary and pushes it to the backups if needed.
func (w *world) executeControl(r *replica, o OrderInfo, changes Changes) {
	w.executeOne(r, Ordered{OrderInfo: o})
	if changes.Push {
		w.nullFrom(r)
	}
}

// pull offers a donor's checkpoint to a passive backup.
func (w *world) pull(name, donor, _ string) error {
	r := w.replicas[Replica(name)]
	d := w.replicas[Replica(donor)]
	if r == nil || r.dead || r.backup == nil || d == nil || d.dead || d == r {
		return fmt.Errorf("%w: pull: %s is not a live backup, or %s is not a live peer", errWorld, name, donor)
	}
	if k := OrderNum(len(d.executed)); r.backup.AdoptCheckpoint(k, d.history().epochs.newest()) {
		r.executed = slices.Clone(d.executed)
		w.logf("%s adopts the checkpoint of %s at %d, and compacts to %d", name, donor, k, r.history().CompactedTo())
	} else {
		w.logf("%s cannot adopt the checkpoint of %s at %d", name, donor, k)
	}
	return nil
}
