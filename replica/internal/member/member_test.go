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
)

// TestMember runs the scripts in testdata: what members do at each event, without
// goroutines, streams, etcd, or time that passes by itself. -rewrite writes what happens into them.
//
//	group a             a makes a group, and leads it
//	join b              b opens a stream to the primary; of a new primary it is a member already
//	restore b           b has its snapshot, and becomes a backup
//	open                the primary orders the opening of a session, whose number is its order's
//	order 1             … a message of session 1, which those that hear it have already
//	hear b 1, deaf b 1  the session's stream to b has acknowledged the epoch; has ended
//	tell b              the primary's stream carries to b what there is to say
//	null                the primary sends a null message to all: the order that none has carried
//	say b               b says what it holds, and whom it hears
//	add b [unknown]     b was written to in-sync, or may have been; "add b refused": it wasn't
//	evict b             b was taken out of in-sync
//	part b              b's stream to the primary has ended
//	leaves 1 5          whether the reply to session 1 that is 5th may leave
//	pass 600ms          time goes by, in which the members with streams but those named are heard
//	look                whom the primary finds gone
//	elect b             b is elected
//	answer c            c tells whoever takes over what it knows (R12.1)
//	know b 1            session 1 has told b what it knows
//	give-up             whoever takes over gives up those whose time is over
//	fix, gate           it fixes N; it opens its gate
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

// members is a group whose members are told by hand what happens.
type scriptedGroup struct {
	t       *testing.T
	out     *strings.Builder
	now     time.Duration
	all     map[string]*scriptedReplica
	primary *scriptedReplica // or who takes over
	seqNums map[orderstate.Session]orderstate.SeqNum
}

// scripted is one replica: as itself, and its stream to the primary at both ends.
type scriptedReplica struct {
	name     string
	m        *Member
	up       *Upstream
	stream   *BackupStream
	buffered []*pb.ReplicateResponse // until it has its snapshot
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

// cut says why a stream was cut.
func (g *scriptedGroup) cancelFunc(name string) context.CancelCauseFunc {
	return func(err error) {
		if err != nil {
			g.printf("%s's stream is cut: %v", name, err)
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
	case "group":
		return g.bootstrap(b)
	case "join":
		g.join(pr, b)
	case "restore":
		return g.restore(b)
	case "open":
		return g.open(pr)
	case "order":
		return g.order(pr, orderstate.Session(number(1)))
	case "hear":
		s := orderstate.Session(number(2))
		m := b.m
		cs := &ClientStream{m: m, session: s, bound: true, acknowledged: m.role.epoch(),
			out: newOutbox[pb.AttachResponse](nil, nil)}
		m.clients.attached[cs], m.clients.bySession[s] = struct{}{}, cs
		if bk := m.backup(); bk != nil {
			bk.maybeAttach(cs)
		}
	case "deaf":
		b.m.clients.bySession[orderstate.Session(number(2))].Detach()
	case "tell":
		_, resp := b.stream.Next()
		return g.deliverToBackup(b, resp)
	case "null":
		pr.SendNull()
	case "say":
		return g.deliverToPrimary(pr, b)
	case "add":
		b.stream.peer.stage = stageAdding
		outcome := map[string]error{"unknown": &election.UnknownOutcomeError{}, "refused": election.ErrDeposed}
		b.stream.FinishAdd(outcome[strings.Join(command[2:], "")])
		g.printTracker(pr)
	case "evict":
		pr.Tracker.FinishEviction(FailedMember{b.m.Self, errHeartbeatTimeout})
		g.printTracker(pr)
	case "part":
		b.stream.Close()
		g.printTracker(pr)
	case "leaves":
		g.printf("%v", pendingOutput{pr, orderstate.Session(number(1)), number(2), false, false}.isSafe())
	case "pass":
		d, err := time.ParseDuration(command[1])
		g.now += d
		for name, s := range g.all {
			if s.stream != nil && !slices.Contains(command[2:], name) {
				s.stream.lastRecv = g.now
			}
		}
		return err
	case "look":
		for _, failed := range pr.Tracker.CheckMembers(0) {
			g.printf("%s is gone: %v", failed.Member.Name, failed.Cause)
		}
		pr.Tracker.DropFailedJoiners()
	case "elect":
		return g.elect(b)
	case "answer":
		return g.prepare(b)
	case "know":
		g.primary.m.takeover().handleSessionAck(orderstate.Session(number(2)))
		g.printTakeover()
	case "give-up":
		t := g.primary.m.takeover()
		_, sessions := t.state.Waiting()
		t.election.ObservedAt = g.now - 2*LeaseDuration
		t.timeOutSessions(sessions)
		g.printTakeover()
	case "fix":
		pr, err := g.primary.m.takeover().complete()
		if err != nil {
			return err
		}
		for o, _, ok := pr.tail.Next(); ok; o, _, ok = pr.tail.Next() {
			g.primary.m.executeControl(o.OrderInfo)
		}
		g.printf("the epoch begins at %d", pr.state.First())
		g.printTracker(pr)
	case "gate":
		pr.serving = pr.state.ReadyToServe() && pr.m.Executor.Executed() >= pr.state.First()-1
		g.printf("open: %v", pr.serving)
	default:
		return errors.New("no such command")
	}
	return nil
}

func (g *scriptedGroup) bootstrap(a *scriptedReplica) error {
	pr, err := a.m.Bootstrap(election.Group{ID: 7, Protocol: 1}, make([]byte, secretSize), 1)
	if err != nil {
		return err
	}
	pr.serving, pr.leaseExpiry = true, 1<<62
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

// restores gives a joiner what the primary has, as of its last turn.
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
	b.m.Executor.ApplyControl(orderstate.OrderInfo{OrderNum: past.Executed})
	if err := b.up.Join(backup, nil, past.Absent, first.GetWelcome(), first.GetEpochStart()); err != nil {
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
	o, err := pr.controlTurn(g.t.Context(), func(at int64) (orderstate.OrderInfo, bool) {
		o, _, _ := pr.state.Open(nonce, pr.m.seal.DigestOpening(nonce), nil, at)
		pr.m.executeControl(o)
		pr.Tracker.sendControl(o)
		return o, false
	})
	g.printf("session %d is opened", o.Session)
	return err
}

func (g *scriptedGroup) order(pr *Primary, s orderstate.Session) error {
	g.seqNums[s]++
	id := orderstate.MessageID{Session: s, SeqNum: g.seqNums[s]}
	m := pr.m.Message(id, 0, "/a/b", nil)
	for _, r := range g.all { // its frame
		if cs := r.m.clients.bySession[s]; cs != nil {
			cs.logFrame(m)
		}
	}
	o, err := (&Request{Message: m, primary: pr}).order()
	if err == nil {
		pr.m.executeControl(o)
		g.printf("%v is %d", id, o.OrderNum)
	}
	return err
}

// told lets a replica take what the primary's stream has carried.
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
		add(resp.GetWelcome() != nil, "a welcome, whose donor is %s, with what is kept above %d",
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
	add(resp.GetInSync(), "it is in-sync")
	add(resp.GetAcknowledge() > 0, "the primary waits for %d", resp.GetAcknowledge())
	g.printf("%s is told: %s", b.name, strings.Join(append(what, fmt.Sprintf("stable %d", resp.GetStable())), "; "))
	if bk == nil {
		return nil
	}
	if err := b.up.Receive(resp); err != nil {
		return err
	}
	turns := b.m.takeEntries(nil, 32, false)
	for _, turn := range turns {
		b.m.Executor.ApplyControl(turn.OrderInfo)
	}
	if len(turns) > 0 {
		b.m.finishReplay(turns)
	}
	g.printf("%s holds %d, and lacks %v", b.name, bk.state.Last(), bk.state.Missing(9))
	return nil
}

// said lets the primary take what a replica has to say.
func (g *scriptedGroup) deliverToPrimary(pr *Primary, b *scriptedReplica) error {
	req := b.up.Next()
	slices.Sort(req.Attach)
	for _, s := range req.GetAttach() {
		g.printf("%s hears session %d", b.name, s)
	}
	for _, d := range req.GetDetach() {
		g.printf("%s doesn't hear session %d", b.name, d.GetSession())
	}
	if k := req.GetAcknowledgement(); k != nil {
		g.printf("%s acknowledges %d", b.name, k.GetOrderNum())
	}
	admit, err := b.stream.Receive(req)
	if admit {
		g.printf("%s is to grow", b.name)
	}
	g.printTracker(pr)
	return err
}

// roster says what the primary knows of the others.
func (g *scriptedGroup) printTracker(pr *Primary) {
	var all []string
	for _, p := range pr.Tracker.peers {
		stage := [...]string{"empty", "restored", "counted", "adding", "in-sync"}[p.stage]
		if p.stream == nil {
			stage += " without a stream"
		}
		all = append(all, p.member.Name+" is "+stage)
	}
	slices.Sort(all)
	_, required := pr.state.Required()
	g.printf("%s: stable %d of %d, required %v, others [%s]", pr.m.Self.Name, pr.state.Stable(), pr.state.Last(),
		required, strings.Join(all, ", "))
}

func (g *scriptedGroup) elect(b *scriptedReplica) error {
	former := g.primary.m.primary()
	view := election.State{InSync: []election.Member{b.m.Self}}
	for _, p := range former.Tracker.peers {
		if p.stage.isMember() && p.member != b.m.Self {
			view.InSync = append(view.InSync, p.member)
		}
	}
	slices.SortFunc(view.InSync, func(x, y election.Member) int { return strings.Compare(x.Name, y.Name) })
	b.m.upstream = nil
	_, _, err := b.m.BeginTakeover(Election{
		Epoch: former.Epoch + 1, View: view, Former: former.m.Self, LeaseExpiry: g.now + LeaseDuration,
	})
	g.primary = b
	g.printTakeover()
	return err
}

// waits says for whom a takeover waits.
func (g *scriptedGroup) printTakeover() {
	t := g.primary.m.takeover()
	peers, sessions := t.state.Waiting()
	g.printf("%s waits for peers %v, sessions %v; it holds %d, and lacks %v", g.primary.name, peers, sessions,
		t.state.Last(), t.state.Missing(9))
}

func (g *scriptedGroup) prepare(c *scriptedReplica) error {
	t, bk := g.primary.m.takeover(), c.m.backup()
	known, err := bk.state.Prepare(t.epoch())
	if err != nil {
		return err
	}
	bk.start = nil
	runs, err := bk.m.sealRuns(bk.state.History(), known)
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
	t.state.FinishPeer(replicaID(c.m.Self))
	g.printTakeover()
	return nil
}
