package replica

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/cut"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/machine"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// This file has what a replica keeps in its journal, and what it is when it comes back (D1 to D7):
// the heir of who it was, if that is in-sync still, and nobody leads. Else it joins.

// journalError ends Serve: whatever a journal couldn't write, nobody knows what it has.
type journalError struct{ error }

func (e journalError) Unwrap() error { return e.error }

func (e *env) hasJournal() bool { return e.config.journal.Durability() != journal.InMemory }

// journaling is what an incarnation does with its journal.
type journaling struct{ *incarnation }

// onDisk does what waits for the journal's disk. It doesn't wait longer than this life lasts.
func (in journaling) onDisk(f func() error) error {
	done := make(chan error, 1)
	go func() { done <- f() }()
	select {
	case err := <-done:
		if err != nil {
			return journalError{fmt.Errorf("replica: the journal: %w", err)}
		}
		return nil
	case <-in.ctx.Done():
		return context.Cause(in.ctx)
	}
}

// past reads what the journal holds.
func (in journaling) past() (journal.Past, error) {
	var past journal.Past
	err := in.onDisk(func() (err error) {
		past, err = in.r.config.journal.Past()
		return err
	})
	if err != nil { // it may still be read
		return journal.Past{}, err
	}
	return past, nil
}

func (in journaling) owner(group uint64, secret []byte) journal.Owner {
	return journal.Owner{Group: group, Service: in.r.group, Replica: in.self.Name, Secret: secret}
}

// inherits makes this replica the heir of who it was (D4), if it may be, before it registers as
// that. begins says that it is to make the group.
func (in journaling) inherits(view election.State, begins bool) error {
	if !in.r.hasJournal() {
		return nil
	}
	past, err := in.past()
	if err != nil {
		return err
	}
	if past.Damaged != nil {
		in.log.Error("what the journal had can't be trusted, and was put aside", "error", past.Damaged)
	}
	has, wants := past.Owner, in.owner(view.Group.ID, nil)
	switch {
	case has.Group == 0 || begins:
		return nil
	case has.Group != wants.Group || has.Service != wants.Service || has.Replica != wants.Replica:
		return startError{fmt.Errorf("replica: %w; check the directory, the name and the etcd endpoints; to keep "+
			"the data of a group that etcd has lost, use replica.RecoverFrom; to join the current group without "+
			"this data, move the directory away", &journal.OwnerError{Has: has, Wants: wants})}
	}
	in.loadQuarantine(past)
	at := slices.IndexFunc(view.InSync, func(m election.Member) bool { return m.Name == in.self.Name })
	if at >= 0 && !past.IsEmpty() && !slices.Contains(past.Lives, view.InSync[at].Incarnation) {
		in.log.Warn("journal is from an earlier incarnation and cannot be used for a takeover",
			"in_sync", view.InSync[at].String())
	}
	if at < 0 || !slices.Contains(past.Lives, view.InSync[at].Incarnation) || in.isLed(view) {
		return nil
	}
	if err := in.r.config.fits(view); err != nil {
		return err
	}
	began := in.r.clock()
	heir, state, err := in.recall(in.ctx, nil, past, view, func(h *member.Heir) error {
		return in.checkWatermark(view, h.Last())
	})
	switch {
	case in.ctx.Err() != nil:
		return context.Cause(in.ctx)
	case errors.Is(err, errBelowWatermark):
		in.log.Error("journal of the only in-sync replica is stale; refusing to serve", "err", err,
			"remedy", "to keep the data, restart with the current directory, or stop all replicas and use "+
				"replica.RecoverFrom with the newest directory (see understudyctl inspect); to discard the "+
				"missing writes, restart this replica with replica.AcceptDataLoss")
		return nil
	case err != nil:
		in.log.Error("can't go on with what the journal has, and joins", "error", err)
		return nil
	}
	if err := in.onDisk(func() error { return in.r.config.journal.Continue(in.self.Incarnation) }); err != nil {
		return err
	}
	if past.Copied {
		in.log.Warn("journal is a copy and may be stale; it must be compared with all in-sync replicas")
	}
	heir.Staleness = member.Staleness{Copied: past.Copied, Behind: in.r.behind}
	heir.Begins(state)
	in.heir, in.was = heir, view.InSync[at].Incarnation
	in.log.Info("has what it had", "was", view.InSync[at].String(), "within", in.r.clock()-began)
	return nil
}

// isLed says whether the primary of a view answers: then there is nothing to inherit. One that
// takes over may wait for what this replica has.
func (in journaling) isLed(view election.State) bool {
	r, ok := view.Replica(view.Primary.Name)
	if !ok || r.Member != view.Primary {
		return false
	}
	peer, err := in.peers.client(r.PeerAddr)
	if err != nil {
		return false
	}
	ctx, cancel := context.WithTimeout(in.ctx, member.Silence)
	defer cancel()
	resp, err := peer.Hears(ctx, &pb.HearsRequest{}, grpc.WaitForReady(false))
	return err == nil && resp.GetReplica() == r.Name && resp.GetIncarnation() == r.Incarnation && !resp.GetTakesOver()
}

// movingFile is a cut that is read: each read is progress.
type movingFile struct {
	journal.File
	p *patience
}

// ReadAt implements io.ReaderAt.
func (f movingFile) ReadAt(b []byte, at int64) (int, error) {
	f.p.moved()
	return f.File.ReadAt(b, at)
}

// recall reads the journal, lets more add to that, and restores the cut, or returns it, for a
// replica that is to restore it later.
func (in journaling) recall(
	ctx context.Context, p *patience, past journal.Past, view election.State, more func(*member.Heir) error,
) (heir *member.Heir, later member.State, err error) {
	if past.Cut == nil {
		return nil, nil, errors.New("replica: the journal has no cut")
	}
	file, err := past.Cut()
	if err != nil {
		return nil, nil, err
	}
	defer func() {
		if later == nil {
			_ = file.Close()
		}
	}()
	state, err := cut.Open(movingFile{file, p}, file.Size())
	if err != nil {
		return nil, nil, err
	}
	known, replies, err := machine.ReadHistory(state.History)
	if err != nil {
		return nil, nil, err
	}
	heir, err = member.NewHeir(in.m, past.Owner, known, view)
	if err != nil {
		return nil, nil, err
	}
	for record, err := range past.Records {
		if p.moved(); err == nil {
			err = heir.Recall(record)
		}
		if err != nil {
			return nil, nil, err
		}
	}
	if err := more(heir); err != nil {
		return nil, nil, err
	}
	in.guard.history.cover(heir.LastTime())
	if in.r.config.standby == member.Cold {
		return heir, kept{file}, nil
	}
	from := state.State()
	if p != nil {
		p.now(restoreSilence, &errUnrestored)
		from = movingReader{ctx, from, p}
	}
	if err := in.machine.Take(ctx); err != nil {
		return nil, nil, context.Cause(ctx)
	}
	defer in.machine.End()
	return heir, nil, in.machine.Restore(past.Owner.Secret, known.Executed, replies, from)
}

// awaitsOthers lets the others come back, before an heir looks for a primary, or stands.
func (in journaling) awaitsOthers() {
	if in.heir != nil {
		ctx, cancel := context.WithTimeout(in.ctx, member.Authority)
		defer cancel()
		in.heir.AwaitOthers(ctx)
	}
}

// mayFound says why this replica can't make a group: its journal is of one already.
func (in journaling) mayFound() error {
	if !in.r.hasJournal() {
		return nil
	}
	past, err := in.past()
	if err == nil && past.Owner.Group != 0 {
		err = startError{fmt.Errorf("replica: the journal is %v's, and a new group needs an empty one: stop all "+
			"replicas of the old one, and move their directories away. To keep the data, then start one replica "+
			"with replica.RecoverFrom and the newest of them (see understudyctl inspect); without that option the "+
			"new group starts without the data", past.Owner)}
	}
	return err
}

// founds lets the journal of a group's first replica begin, with the state that it has.
func (in journaling) founds(group uint64, secret []byte) error {
	if !in.r.hasJournal() {
		return nil
	}
	if err := in.machine.Take(in.ctx); err != nil {
		return err
	}
	state, err := in.machine.Snapshot(in.machine.Origin())
	in.machine.End()
	if err != nil {
		return err
	}
	return in.onDisk(func() error {
		c, err := in.r.config.journal.Cut()
		if err != nil {
			return err
		}
		defer c.Close()
		if err := state.Write(c); err != nil {
			return err
		}
		return in.r.config.journal.Begin(in.owner(group, secret), in.self.Incarnation, c)
	})
}

// incoming is where a snapshot is while it comes, and is restored: the journal, which begins with
// it, or a spool.
type incoming interface {
	io.WriteCloser
	// Cut is the snapshot, if it is whole.
	Cut() (*cut.Cut, error)
	// Leave is the snapshot, when it is whole, for who restores it later. Close doesn't end that.
	Leave() member.State
}

func (in journaling) newIncoming() (incoming, error) {
	if !in.r.hasJournal() {
		return &spooled{Spool: in.spool()}, nil
	}
	c, err := in.r.config.journal.Cut()
	if err != nil {
		return nil, journalError{err}
	}
	return &toKeep{in: c}, nil
}

// spool returns one for a snapshot that comes.
func (in *incarnation) spool() *cut.Spool {
	return cut.NewSpool(in.r.config.spool, min(in.memory.Bound()/8, 16<<20), &in.memory.Transfer)
}

// spooled is a snapshot in a spool.
type spooled struct {
	*cut.Spool
	left bool
}

// Leave implements incoming.
func (s *spooled) Leave() member.State {
	s.left = true
	return s.Spool
}

// Close implements incoming.
func (s *spooled) Close() error {
	if s.left {
		return nil
	}
	return s.Spool.Close()
}

// kept is the cut with which a journal has begun. It can be read when that has another one, too.
type kept struct{ journal.File }

// Cut implements member.State.
func (k kept) Cut() (*cut.Cut, error) { return cut.Open(k, k.Size()) }

// toKeep is a snapshot in the journal.
type toKeep struct {
	in   journal.Cut
	file journal.File // nil: it wasn't read yet, or another one closes it
}

// Write implements incoming.
func (k *toKeep) Write(b []byte) (int, error) { return k.in.Write(b) }

// Cut implements incoming.
func (k *toKeep) Cut() (*cut.Cut, error) {
	file, err := k.in.Read()
	if err != nil {
		return nil, err
	}
	k.file = file
	return cut.Open(file, file.Size())
}

// Leave implements incoming.
func (k *toKeep) Leave() member.State {
	file := k.file
	k.file = nil
	return kept{file}
}

// Close implements incoming.
func (k *toKeep) Close() error {
	var err error
	if k.file != nil {
		err = k.file.Close()
	}
	return errors.Join(err, k.in.Close())
}

// joins lets the journal begin with the snapshot with which this replica joins: before that is
// durable, it mustn't be in-sync (D3).
func (in journaling) joins(from incoming, w *pb.FollowWelcome, d divergence) error {
	k, ok := from.(*toKeep)
	if !ok {
		return nil
	}
	if err := in.setAsideIfAhead(d); err != nil {
		return err
	}
	j, owner := in.r.config.journal, in.owner(w.GetGroup(), w.GetSecret())
	former, retained := in.retainedIncarnation()
	return in.onDisk(func() error {
		if !retained {
			return j.Begin(owner, in.self.Incarnation, k.in)
		}
		// The snapshot has every acknowledged write, so the journal stays eligible for a takeover.
		if err := j.Begin(owner, former, k.in); err != nil {
			return err
		}
		return j.Continue(in.self.Incarnation)
	})
}

// begins begins what a journal needs of this life.
func (in journaling) begins() {
	if in.r.hasJournal() {
		in.goes(in.writes)
		in.goes(in.settles)
		in.goes(in.cuts)
		in.goes(in.outlasts)
		in.goes(in.maintainWatermark)
	}
}

// writeAfter is how long what is held may wait to be written, if nobody waits for it.
const writeAfter = 25 * time.Millisecond

// writes writes what nobody waits for.
func (in journaling) writes() {
	for ; ; in.m.FlushJournal() {
		select {
		case <-in.m.JournalDue():
		case <-in.ctx.Done():
			return
		}
		if in.pause(writeAfter) != nil {
			return
		}
	}
}

// settles hears what has become durable.
func (in journaling) settles() {
	for upTo := uint64(0); ; {
		var err error
		if upTo, err = in.r.config.journal.Durable(in.ctx, upTo); err != nil {
			if in.ctx.Err() == nil {
				in.end(journalError{fmt.Errorf("replica: the journal: %w", err)})
			}
			return
		}
		in.m.SetDurable(upTo)
	}
}

// outlasts sees when the disk takes nothing any more. Who makes a cut may wait for it.
func (in journaling) outlasts() {
	t := time.NewTicker(member.Heartbeat)
	defer t.Stop()
	for {
		select {
		case <-t.C:
			in.m.CheckDiskStall()
		case <-in.ctx.Done():
			return
		}
	}
}

// cuts gives the journal a new cut, when it has enough behind the one that it has.
func (in journaling) cuts() {
	t := time.NewTicker(member.Heartbeat)
	defer t.Stop()
	age := checkpointTimer{since: in.r.clock()}
	yielded := false                  // the others' disks may be full, too
	for full := time.Duration(0); ; { // not looked at before
		select {
		case <-t.C:
		case <-in.ctx.Done():
			return
		}
		at, due := in.m.CutDue()
		if now := in.r.clock(); now >= full && in.isFull() {
			in.log.Warn("the journal's disk is full: a cut may free some of it")
			due, full = true, now+time.Second
		}
		began := in.r.clock()
		if !age.expired(began, in.m.HasLog()) && !due {
			continue
		}
		if err := in.cut(at); err != nil && in.ctx.Err() == nil {
			in.log.Warn("can't give the journal a cut", "error", err)
		}
		age = checkpointTimer{since: in.r.clock(), cost: in.r.clock() - began}
		if l := in.m.Leads(); l != nil && !yielded && in.isFull() {
			yielded = true
			in.yields(l)
		}
	}
}

// yields lets another replica lead, since this one's journal is about to fail.
func (in journaling) yields(l *member.Leading) {
	ctx, cancel := context.WithTimeout(in.ctx, member.Authority)
	defer cancel()
	if err := (&reign{in.incarnation, l}).handOver(ctx, "", election.Group{}); err != nil {
		in.log.Warn("leads on, though its journal's disk is full", "error", err)
	}
}

// isFull says whether the journal's disk is: it lives on what it has kept back for that, and fails
// when that is used up.
func (in journaling) isFull() bool {
	j, ok := in.r.config.journal.(interface{ Full() bool })
	return ok && j.Full()
}

// cut makes a cut, and lets the journal begin with it once its turns are stable (D1).
func (in journaling) cut(at member.Mark) error {
	state, err := in.m.JournalSnapshot(in.ctx, at.Last)
	if err != nil || state == nil {
		return err
	}
	c, err := in.r.config.journal.Cut()
	if err != nil {
		return err
	}
	defer c.Close()
	if err := state.Write(c); err != nil {
		return err
	}
	if err := in.m.AwaitConfirmed(in.ctx, state); err != nil {
		return err
	}
	return in.keepWhenStable(c, state.Executed(), at)
}

// keepWhenStable commits a checkpoint as of entry executed, once that entry is stable.
func (in journaling) keepWhenStable(c journal.Cut, executed orderstate.OrderNum, at member.Mark) error {
	for !in.m.IsStable(executed) {
		if err := in.pause(member.Heartbeat); err != nil {
			return err
		}
	}
	return in.keep(in.ctx, c, at)
}

// keep lets the journal begin with a cut whose turns are stable, in the place of all up to a mark.
func (in journaling) keep(ctx context.Context, c journal.Cut, at member.Mark) error {
	// At Async others may have it on disk a little later.
	select {
	case <-time.After(member.Heartbeat):
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	select {
	case in.r.cutting <- struct{}{}:
		defer func() { <-in.r.cutting }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	if !in.m.NeedsCheckpoint(at) {
		return nil
	}
	if err := in.m.RetainQuarantine(ctx); err != nil {
		return err
	}
	if err := c.Keep(at.Number); err != nil {
		return err
	}
	in.m.RecordCheckpoint(at)
	return nil
}

// pulled is keep for the state that a passive backup has taken.
func (in journaling) pulled(from incoming, at member.Mark) {
	if k, ok := from.(*toKeep); ok {
		if err := in.keep(in.ctx, k.in, at); err != nil && in.ctx.Err() == nil {
			in.log.Warn("can't give the journal a cut", "error", err)
		}
	}
}

// restored is the state that a joiner has from a snapshot, or from its journal.
type restored struct {
	backup *orderstate.Backup
	later  member.State                         // of a passive replica that doesn't restore it yet
	absent map[orderstate.Session]time.Duration // for how long a session has had no stream
}

// catchUp gives a replica that joins the state that its own journal has, if the donor's journal has
// what was ordered since. Otherwise, which the error says, it needs a snapshot.
func (in journaling) catchUp(
	ctx context.Context, p *patience, w *pb.FollowWelcome, start *pb.EpochStart,
) (state *restored, err error) {
	if !in.r.hasJournal() || in.r.quarantine.Pending() {
		return nil, errNoPast
	}
	if in.r.crashes.isLooping() { // the donor's checkpoint avoids replaying the poison entry
		in.r.crashes.clearRecord()
		return nil, errNoPast
	}
	past, err := in.past()
	if err != nil || past.Owner.Group != w.GetGroup() || past.IsEmpty() {
		return nil, errors.Join(err, errNoPast)
	}
	view := in.m.View()
	view.Epoch = start.GetEpoch()
	heir, later, err := in.recall(ctx, p, past, view, func(h *member.Heir) error { return in.receiveLog(ctx, p, w, h) })
	if err != nil {
		return nil, err
	}
	err = in.onDisk(func() error { return in.r.config.journal.Continue(in.self.Incarnation) })
	if err == nil {
		state = &restored{later: later}
		state.backup, state.absent, err = heir.Joins(start, orderstate.OrderNum(w.GetKeptAbove()))
	}
	if err != nil {
		if later != nil {
			_ = later.Close()
		}
		return nil, err
	}
	in.log.Info("catches up with what its journal has", "at", state.backup.Last())
	return state, nil
}

var (
	errNoPast = errors.New("replica: there is nothing in a journal to begin with")
	errLong   = errors.New("replica: the journal has too much behind its cut")
)

// receiveLog adds to an heir, and to its journal, what the donor's has.
func (in journaling) receiveLog(ctx context.Context, p *patience, w *pb.FollowWelcome, h *member.Heir) error {
	peer, err := in.peers.client(w.GetDonorAddr())
	if err != nil {
		return err
	}
	if err := h.CheckRelease(); err != nil {
		return err
	}
	h.Others()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := peer.Log(ctx, &pb.LogRequest{Group: w.GetGroup(), From: uint64(h.Last())})
	if err != nil {
		return err
	}
	for {
		if h.IsLong() {
			return errLong
		}
		resp, err := stream.Recv()
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case ctx.Err() != nil:
			return context.Cause(ctx)
		case err != nil:
			return err
		}
		p.moved()
		if err := h.Recall(resp.GetRecord()); err != nil {
			return err
		}
		if err := h.CheckRelease(); err != nil {
			return err
		}
		in.r.config.journal.Append(resp.GetRecord())
	}
}

// sendLog gives a replica that joins the journal's records from a turn on; or others, if the
// journal is given another cut just then. That replica sees whether they go on where its own end.
func (in journaling) sendLog(from orderstate.OrderNum, send func(record []byte) error) error {
	if !in.m.JournalHas(from) {
		return status.Errorf(codes.FailedPrecondition, "understudy: turn %d isn't in this replica's journal", from)
	}
	past, err := in.past()
	if err != nil {
		return err
	}
	for record, err := range past.Records {
		if err != nil {
			return err
		}
		if last, err := member.RecordEnds(record); err != nil || last != 0 && last < from {
			if err != nil {
				return err
			}
			continue
		}
		if member.QuarantineRecord(record) != nil {
			continue
		}
		if err := send(record); err != nil {
			return err
		}
	}
	return nil
}
