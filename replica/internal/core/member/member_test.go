package member

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// TestMember runs the scripts in testdata, which drive members one event at a time, without
// goroutines, gRPC, etcd or real time. The -rewrite flag updates the expected output.
//
//	bootstrap a        a creates a group and becomes its primary
//	join b             b opens a replication stream, as a joiner or as an existing member
//	restore b          b restores its snapshot and becomes a backup
//	open               the primary opens a session, numbered by its entry
//	order 1            session 1 sends a request to its connected replicas; the primary orders it
//	attach b 1         session 1 connects to b and acknowledges the epoch
//	detach b 1         session 1 disconnects from b
//	send b             b receives the primary's next message
//	null               the primary queues its unsent order entries for all backups
//	ack b              the primary receives b's next message
//	add b [outcome]    b is added to the in-sync set; the outcome may be "unknown" or "refused"
//	evict b            b is removed from the in-sync set
//	disconnect b       b's replication stream ends
//	releasable 1 5     prints whether the reply to session 1 at entry 5 may be sent
//	advance 600ms [b]  time passes; all connected backups except b send heartbeats
//	check              the primary checks for failed backups and joiners
//	elect b            b wins an election and begins a takeover
//	prepare c          c answers the takeover's Prepare
//	ack-epoch b 1      session 1 acknowledges b's epoch
//	timeout            the takeover abandons overdue sessions
//	complete           the takeover completes
//	serve              the new primary starts serving if it can
func TestMember(t *testing.T) {
	scripts, err := filepath.Glob("testdata/*.txt")
	if err != nil || len(scripts) == 0 {
		t.Fatal(scripts, err)
	}
	for _, script := range scripts {
		t.Run(strings.TrimSuffix(filepath.Base(script), ".txt"), func(t *testing.T) {
			w := &scriptedGroup{
				t: t, now: time.Second, all: map[string]*scriptedReplica{},
				seqNums: map[orderstate.Session]orderstate.SeqNum{},
			}
			datadriven.RunTest(t, script, func(t *testing.T, d *datadriven.TestData) string {
				var out strings.Builder
				w.out = &out
				for command := range strings.Lines(d.Input) {
					if err := w.do(strings.Fields(command)); err != nil {
						d.Fatalf(t, "%s: %v", command, err)
					}
				}
				return out.String()
			})
		})
	}
}

// scriptedGroup is a group of members driven by a script.
type scriptedGroup struct {
	t       *testing.T
	out     *strings.Builder
	now     time.Duration
	all     map[string]*scriptedReplica
	primary *scriptedReplica // or the replica that is taking over
	seqNums map[orderstate.Session]orderstate.SeqNum
}

// scriptedReplica is a member with both ends of its replication stream.
type scriptedReplica struct {
	name     string
	m        *State
	up       *Upstream
	stream   *BackupStream
	buffered []*pb.ReplicateResponse // received before the snapshot was restored
}

func (g *scriptedGroup) printf(format string, args ...any) { fmt.Fprintf(g.out, format+"\n", args...) }

func (g *scriptedGroup) replica(name string) *scriptedReplica {
	if s := g.all[name]; s != nil {
		return s
	}
	m, _ := newTestMember(g.t, name, func() time.Duration { return g.now })
	s := &scriptedReplica{name: name, m: m}
	g.all[name] = s
	return s
}

// cancelFunc returns a function that prints why a replica's stream was closed.
func (g *scriptedGroup) cancelFunc(name string) context.CancelCauseFunc {
	return func(err error) {
		if err != nil {
			g.printf("%s's stream is closed: %v", name, err)
		}
	}
}

func (g *scriptedGroup) do(command []string) error {
	number := func(i int) orderstate.OrderNum {
		n, err := strconv.ParseUint(command[i], 10, 64)
		if err != nil {
			g.t.Fatal(err)
		}
		return orderstate.OrderNum(n)
	}
	var b *scriptedReplica
	if len(command) > 1 && command[1] >= "a" {
		b = g.replica(command[1])
	}
	var pr *Primary
	if g.primary != nil {
		pr = g.primary.m.primary()
	}
	switch command[0] {
	case "bootstrap":
		return g.bootstrap(b)
	case "join":
		g.join(pr, b)
	case "restore":
		return g.restore(b)
	case "open":
		return g.open(pr)
	case "order":
		return g.order(pr, orderstate.Session(number(1)))
	case "attach":
		s := orderstate.Session(number(2))
		m := b.m
		cs := &SessionStream{m: m, session: s, bound: true, acknowledged: m.role.epoch(),
			out: newSendQueue[pb.AttachResponse](nil, nil)}
		m.clients.attached[cs] = struct{}{}
		m.clients.bySession[s] = cs
		if bk := m.backup(); bk != nil {
			bk.maybeAttach(cs)
		}
	case "detach":
		b.m.clients.bySession[orderstate.Session(number(2))].Detach()
	case "send":
		_, resp := b.stream.Next()
		return g.deliverToBackup(b, resp)
	case "null":
		pr.SendNull()
	case "ack":
		return g.deliverToPrimary(pr, b)
	case "add":
		pr.Backups.tracker.BeginAdd(b.stream.peer)
		outcome := map[string]error{"unknown": &election.UnknownOutcomeError{}, "refused": election.ErrDeposed}
		b.stream.FinishAdd(outcome[strings.Join(command[2:], "")])
		g.printTracker(pr)
	case "evict":
		pr.Backups.FinishEviction(FailedMember{b.m.Self, membership.ErrHeartbeatTimeout})
		g.printTracker(pr)
	case "disconnect":
		b.stream.Close()
		g.printTracker(pr)
	case "releasable":
		g.printf("%v", pendingOutput{Primary: pr, session: orderstate.Session(number(1)), k: number(2)}.isSafe())
	case "advance":
		d, err := time.ParseDuration(command[1])
		g.now += d
		for name, s := range g.all {
			if s.stream != nil && !s.stream.removed && !slices.Contains(command[2:], name) {
				s.stream.report(s.stream.peer.Report())
			}
		}
		return err
	case "check":
		for _, failed := range pr.Backups.CheckMembers() {
			g.printf("%s has failed: %v", failed.Member.Name, failed.Cause)
		}
		pr.Backups.DropFailedJoiners()
	case "elect":
		return g.elect(b)
	case "prepare":
		return g.prepare(b)
	case "ack-epoch":
		g.primary.m.takeover().handleSessionAck(orderstate.Session(number(2)))
		g.printTakeover()
	case "timeout":
		t := g.primary.m.takeover()
		_, sessions := t.state.Waiting()
		t.election.ObservedAt = g.now - 2*defaults.Lease()
		t.timeOutSessions(sessions)
		g.printTakeover()
	case "complete":
		pr, err := g.primary.m.takeover().complete()
		if err != nil {
			return err
		}
		for o, _, ok := pr.tail.Next(); ok; o, _, ok = pr.tail.Next() {
			g.primary.m.executeControl(o.OrderInfo)
		}
		g.printf("the epoch begins at %d", pr.state.First())
		g.printTracker(pr)
	case "serve":
		pr.serving = pr.state.ReadyToServe() && pr.m.Executor.Executed() >= pr.state.First()-1
		g.printf("serving: %v", pr.serving)
	default:
		return errors.New("no such command")
	}
	return nil
}

func (g *scriptedGroup) bootstrap(a *scriptedReplica) error {
	pr, err := a.m.Bootstrap(election.Group{ID: 7, Protocol: wire.Protocol}, make([]byte, secretSize), 1)
	if err != nil {
		return err
	}
	pr.serving = true
	pr.lease.Confirm(1 << 61)
	g.primary = a
	return nil
}

func (g *scriptedGroup) join(pr *Primary, b *scriptedReplica) {
	b.stream = pr.addStream(b.m.Self, nil, g.cancelFunc(b.name))
	b.m.upstream = newUpstream(b.m, g.cancelFunc(b.name))
	b.up = b.m.upstream
	b.up.ReportSessions()
	g.printTracker(pr)
}

// restore gives a joiner the primary's current state.
func (g *scriptedGroup) restore(b *scriptedReplica) error {
	past, err := g.primary.m.protocolState(g.primary.m.primary().Epoch)
	if err != nil {
		return err
	}
	h, err := orderstate.NewHistory(past.Executed, past.LastTime, past.Starts, past.Sessions)
	if err != nil {
		return err
	}
	first := b.buffered[0]
	backup, err := orderstate.NewBackup(h, orderstate.Epoch(first.GetEpochStart().GetEpoch()),
		orderstate.OrderNum(first.GetEpochStart().GetFirstOrderNum()))
	if err != nil {
		return err
	}
	b.m.skip(orderstate.OrderInfo{OrderNum: past.Executed})
	if err := b.up.Join(backup, nil, nil, past.Absent, first.GetWelcome(), first.GetEpochStart()); err != nil {
		return err
	}
	for _, resp := range b.buffered {
		if err := g.deliverToBackup(b, resp); err != nil {
			return err
		}
	}
	return nil
}

func (g *scriptedGroup) open(pr *Primary) error {
	nonce := orderstate.Nonce{byte(pr.state.Last() + 1)}
	var o orderstate.OrderInfo
	err := pr.controlTurn(g.t.Context(), pr.m.Executor.NewOpenTurn(nonce), func(at int64) (orderstate.OrderInfo, bool) {
		o, _, _ = pr.state.Open(nonce, pr.m.seal.DigestOpening(nonce), nil, at)
		pr.Backups.sendControl(o)
		return o, false
	})
	g.printf("session %d is opened", o.Session)
	return err
}

func (g *scriptedGroup) order(pr *Primary, s orderstate.Session) error {
	g.seqNums[s]++
	id := orderstate.MessageID{Session: s, SeqNum: g.seqNums[s]}
	m := pr.m.Message(id, 0, "/a/b", nil)
	for _, r := range g.all { // the client sends the request to the backups
		if cs := r.m.clients.bySession[s]; cs != nil {
			cs.logFrame(m)
		}
	}
	turn := pr.m.Executor.NewOpenTurn(orderstate.Nonce{}) // runs no handler
	defer turn.Unlock()
	r := &Request{Message: m, primary: pr}
	r.account.Store(pr.m.clients.ownAccount(s))
	err := errors.Join(turn.Enter(g.t.Context()), r.order(turn, 0))
	if err == nil {
		turn.Run()
		pr.m.finishTurn()
		g.printf("request %v is entry %d", id, pr.state.Last())
	}
	return err
}

// deliverToBackup prints a message from the primary, and lets b process and execute it.
func (g *scriptedGroup) deliverToBackup(b *scriptedReplica, resp *pb.ReplicateResponse) error {
	var what []string
	add := func(is bool, format string, args ...any) {
		if is {
			what = append(what, fmt.Sprintf(format, args...))
		}
	}
	bk := b.m.backup()
	if bk == nil {
		b.buffered = append(b.buffered, resp)
		add(resp.GetWelcome() != nil, "welcome, donor %s, log retained above %d",
			resp.GetWelcome().GetDonor(), resp.GetWelcome().GetRetainedAbove())
	}
	for _, r := range resp.GetSourceOrderInfo() {
		add(true, "order %d to %d", r.GetFirst(), r.GetFirst()+uint64(r.GetCount())-1)
	}
	for _, m := range resp.GetMessages() {
		add(true, "message %d/%d", m.GetSession(), m.GetSeqNum())
	}
	for _, d := range resp.GetDetached() {
		add(true, "session %d is detached, with replies up to %d", d.GetSession(), d.GetUpTo())
	}
	add(resp.GetInSync(), "in-sync")
	add(resp.GetAcknowledge() > 0, "the primary waits for %d", resp.GetAcknowledge())
	g.printf("%s receives: %s", b.name, strings.Join(append(what, fmt.Sprintf("stable %d", resp.GetStable())), "; "))
	if bk == nil {
		return nil
	}
	if err := b.up.Receive(resp); err != nil {
		return err
	}
	turns := b.m.takeEntries(nil, 32, false)
	for _, turn := range turns {
		b.m.skip(turn.OrderInfo)
	}
	if len(turns) > 0 {
		b.m.finishReplay(turns)
	}
	g.printf("%s holds %d, missing %v", b.name, bk.state.Last(), bk.state.Missing(9))
	return nil
}

// deliverToPrimary prints the next message of b and passes it to the primary.
func (g *scriptedGroup) deliverToPrimary(pr *Primary, b *scriptedReplica) error {
	req := b.up.Next()
	slices.Sort(req.Attach)
	for _, s := range req.GetAttach() {
		g.printf("%s attaches session %d", b.name, s)
	}
	for _, d := range req.GetDetach() {
		g.printf("%s detaches session %d", b.name, d.GetSession())
	}
	if k := req.GetAcknowledgement(); k != nil {
		g.printf("%s acknowledges %d", b.name, k.GetOrderNum())
	}
	admit, err := b.stream.Receive(req)
	if admit {
		g.printf("%s may be added to the in-sync set", b.name)
	}
	g.printTracker(pr)
	return err
}

// printTracker prints the primary's view of its peers.
func (g *scriptedGroup) printTracker(pr *Primary) {
	var all []string
	for _, p := range pr.peers() {
		stage := [...]string{"empty", "restored", "required", "adding", "in-sync"}[p.Stage()]
		if !p.HasStream() {
			stage += " without a stream"
		}
		all = append(all, p.Member.Name+" is "+stage)
	}
	slices.Sort(all)
	_, required := pr.state.Required()
	g.printf("%s: stable %d of %d, required %v, peers [%s]", pr.m.Self.Name, pr.state.Stable(), pr.state.Last(),
		required, strings.Join(all, ", "))
}

func (g *scriptedGroup) elect(b *scriptedReplica) error {
	former := g.primary.m.primary()
	view := election.State{InSync: []election.Member{b.m.Self}}
	for _, p := range former.peers() {
		if p.IsMember() && p.Member != b.m.Self {
			view.InSync = append(view.InSync, p.Member)
		}
	}
	slices.SortFunc(view.InSync, func(x, y election.Member) int { return strings.Compare(x.Name, y.Name) })
	b.m.upstream = nil
	_, _, err := b.m.BeginTakeover(Election{
		Epoch: former.Epoch + 1, View: view, Former: former.m.Self, ReadAt: g.now,
	})
	g.primary = b
	g.printTakeover()
	return err
}

// printTakeover prints the peers, sessions and requests that the takeover is waiting for.
func (g *scriptedGroup) printTakeover() {
	t := g.primary.m.takeover()
	peers, sessions := t.state.Waiting()
	g.printf("%s waits for peers %v, sessions %v; it holds %d, missing %v", g.primary.name, peers, sessions,
		t.state.Last(), t.state.Missing(9))
}

func (g *scriptedGroup) prepare(c *scriptedReplica) error {
	t := g.primary.m.takeover()
	bk := c.m.backup()
	known, err := bk.state.Prepare(t.epoch())
	if err != nil {
		return err
	}
	bk.start = nil
	runs, err := bk.m.seal.CloseAll(bk.state.History(), known)
	if err != nil {
		return err
	}
	announced, err := wire.RunsFromProto(runs)
	if err != nil {
		return err
	}
	if err := t.state.MergePeer(bk.state.History().Starts(), t.m.verifyRuns(announced)); err != nil {
		return err
	}
	t.state.FinishPeer(membership.ID(c.m.Self))
	g.printTakeover()
	return nil
}
