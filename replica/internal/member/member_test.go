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
			w := &members{
				t: t, now: time.Second, all: map[string]*scripted{},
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
type members struct {
	t       *testing.T
	out     *strings.Builder
	now     time.Duration
	all     map[string]*scripted
	primary *scripted // or who takes over
	seqNums map[orderstate.Session]orderstate.SeqNum
}

// scripted is one replica: as itself, and its stream to the primary at both ends.
type scripted struct {
	name string
	m    *Member
	up   *Upstream
	at   *Follower
	kept []*pb.FollowResponse // until it has its snapshot
}

func (w *members) say(format string, args ...any) { fmt.Fprintf(w.out, format+"\n", args...) }

func (w *members) replica(name string) *scripted {
	if s := w.all[name]; s != nil {
		return s
	}
	m, _ := joins(w.t, name, func() time.Duration { return w.now })
	s := &scripted{name: name, m: m}
	w.all[name] = s
	return s
}

// cut says why a stream was cut.
func (w *members) cut(name string) context.CancelCauseFunc {
	return func(err error) {
		if err != nil {
			w.say("%s's stream is cut: %v", name, err)
		}
	}
}

func (w *members) do(command []string) error {
	number := func(i int) orderstate.OrderNum {
		n, err := strconv.ParseUint(command[i], 10, 64)
		if err != nil {
			w.t.Fatal(err)
		}
		return orderstate.OrderNum(n)
	}
	var b *scripted
	if len(command) > 1 && command[1] >= "a" {
		b = w.replica(command[1])
	}
	var l *Leading
	if w.primary != nil {
		l = w.primary.m.leading()
	}
	switch command[0] {
	case "group":
		return w.group(b)
	case "join":
		w.joins(l, b)
	case "restore":
		return w.restores(b)
	case "open":
		return w.opens(l)
	case "order":
		return w.orders(l, orderstate.Session(number(1)))
	case "hear":
		s := orderstate.Session(number(2))
		m := b.m
		a := &Attachment{m: m, session: s, bound: true, acknowledged: m.role.epoch(),
			out: newOutbox[pb.AttachResponse](nil, nil)}
		m.sources.attached[a], m.sources.bySession[s] = struct{}{}, a
		if f := m.following(); f != nil {
			f.canHear(a)
		}
	case "deaf":
		b.m.sources.bySession[orderstate.Session(number(2))].Detach()
	case "tell":
		_, resp := b.at.Next()
		return w.told(b, resp)
	case "null":
		l.Null()
	case "say":
		return w.said(l, b)
	case "add":
		b.at.peer.stage = adding
		outcome := map[string]error{"unknown": &election.UnknownError{}, "refused": election.ErrDeposed}
		b.at.Added(outcome[strings.Join(command[2:], "")])
		w.roster(l)
	case "evict":
		l.Roster.Evicted(Leaving{b.m.Self, errSilent})
		w.roster(l)
	case "part":
		b.at.Leave()
		w.roster(l)
	case "leaves":
		w.say("%v", leaving{l, orderstate.Session(number(1)), number(2), false, false}.may())
	case "pass":
		d, err := time.ParseDuration(command[1])
		w.now += d
		for name, s := range w.all {
			if s.at != nil && !slices.Contains(command[2:], name) {
				s.at.heard = w.now
			}
		}
		return err
	case "look":
		for _, gone := range l.Roster.Gone(0) {
			w.say("%s is gone: %v", gone.Member.Name, gone.Because)
		}
		l.Roster.DropSilent()
	case "elect":
		return w.elects(b)
	case "answer":
		return w.answers(b)
	case "know":
		w.primary.m.takingOver().answered(orderstate.Session(number(2)))
		w.waits()
	case "give-up":
		t := w.primary.m.takingOver()
		_, sessions := t.state.Waiting()
		t.election.Saw = w.now - 2*Authority
		t.giveUp(sessions)
		w.waits()
	case "fix":
		l, err := w.primary.m.takingOver().fix()
		if err != nil {
			return err
		}
		for o, _, ok := l.tail.Next(); ok; o, _, ok = l.tail.Next() {
			w.primary.m.own(o.OrderInfo)
		}
		w.say("the epoch begins at %d", l.primary.First())
		w.roster(l)
	case "gate":
		l.gate = l.primary.Held() && l.m.Machine.Executed() >= l.primary.First()-1
		w.say("open: %v", l.gate)
	default:
		return errors.New("no such command")
	}
	return nil
}

func (w *members) group(a *scripted) error {
	l, err := a.m.Found(election.Group{ID: 7, Protocol: 1}, make([]byte, secretSize), 1)
	if err != nil {
		return err
	}
	l.gate, l.authority = true, 1<<62
	w.primary = a
	return nil
}

func (w *members) joins(l *Leading, b *scripted) {
	b.at = l.admits(b.m.Self, nil, w.cut(b.name))
	b.m.upstream = newUpstream(b.m, w.cut(b.name))
	b.up = b.m.upstream
	b.up.Opened()
	w.roster(l)
}

// restores gives a joiner what the primary has, as of its last turn.
func (w *members) restores(b *scripted) error {
	past, err := w.primary.m.past(w.primary.m.leading().Epoch)
	if err != nil {
		return err
	}
	h, err := orderstate.NewHistory(past.Executed, past.LastTime, past.Starts, past.Sessions)
	if err != nil {
		return err
	}
	first := b.kept[0]
	backup, err := orderstate.NewBackup(h, orderstate.Epoch(first.GetEpochStart().GetEpoch()),
		orderstate.OrderNum(first.GetEpochStart().GetFirstOrderNum()))
	if err != nil {
		return err
	}
	b.m.Machine.Own(orderstate.OrderInfo{OrderNum: past.Executed})
	if err := b.up.Join(backup, nil, past.Absent, first.GetWelcome(), first.GetEpochStart()); err != nil {
		return err
	}
	for _, resp := range b.kept {
		if err := w.told(b, resp); err != nil {
			return err
		}
	}
	return nil
}

func (w *members) opens(l *Leading) error {
	nonce := orderstate.Nonce{byte(l.primary.Last() + 1)}
	o, err := l.ownTurn(w.t.Context(), func(at int64) (orderstate.OrderInfo, bool) {
		o, _, _ := l.primary.Open(nonce, l.m.seal.DigestOpening(nonce), nil, at)
		l.m.own(o)
		l.Roster.sendOwn(o)
		return o, false
	})
	w.say("session %d is opened", o.Session)
	return err
}

func (w *members) orders(l *Leading, s orderstate.Session) error {
	w.seqNums[s]++
	id := orderstate.MessageID{Session: s, SeqNum: w.seqNums[s]}
	m := l.m.Message(id, 0, "/a/b", nil)
	for _, r := range w.all { // its frame
		if a := r.m.sources.bySession[s]; a != nil {
			a.logFrame(m)
		}
	}
	o, err := (&Request{Message: m, leads: l}).order()
	if err == nil {
		l.m.own(o)
		w.say("%v is %d", id, o.OrderNum)
	}
	return err
}

// told lets a replica take what the primary's stream has carried.
func (w *members) told(b *scripted, resp *pb.FollowResponse) error {
	var what []string
	add := func(is bool, format string, args ...any) {
		if is {
			what = append(what, fmt.Sprintf(format, args...))
		}
	}
	f := b.m.following()
	if f == nil {
		b.kept = append(b.kept, resp)
		add(resp.GetWelcome() != nil, "a welcome, whose donor is %s, with what is kept above %d",
			resp.GetWelcome().GetDonor(), resp.GetWelcome().GetKeptAbove())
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
	w.say("%s is told: %s", b.name, strings.Join(append(what, fmt.Sprintf("stable %d", resp.GetStable())), "; "))
	if f == nil {
		return nil
	}
	if err := b.up.Take(resp); err != nil {
		return err
	}
	turns := b.m.next(nil, 32, false)
	for _, turn := range turns {
		b.m.Machine.Own(turn.OrderInfo)
	}
	if len(turns) > 0 {
		b.m.replayed(turns)
	}
	w.say("%s holds %d, and lacks %v", b.name, f.backup.Last(), f.backup.Lacks(9))
	return nil
}

// said lets the primary take what a replica has to say.
func (w *members) said(l *Leading, b *scripted) error {
	req := b.up.Next()
	slices.Sort(req.Attach)
	for _, s := range req.GetAttach() {
		w.say("%s hears session %d", b.name, s)
	}
	for _, d := range req.GetDetach() {
		w.say("%s doesn't hear session %d", b.name, d.GetSession())
	}
	if k := req.GetAcknowledgement(); k != nil {
		w.say("%s acknowledges %d", b.name, k.GetOrderNum())
	}
	grows, err := b.at.Take(req)
	if grows {
		w.say("%s is to grow", b.name)
	}
	w.roster(l)
	return err
}

// roster says what the primary knows of the others.
func (w *members) roster(l *Leading) {
	var all []string
	for _, p := range l.Roster.peers {
		stage := [...]string{"empty", "restored", "counted", "adding", "in-sync"}[p.stage]
		if p.stream == nil {
			stage += " without a stream"
		}
		all = append(all, p.member.Name+" is "+stage)
	}
	slices.Sort(all)
	_, required := l.primary.Required()
	w.say("%s: stable %d of %d, required %v, others [%s]", l.m.Self.Name, l.primary.Stable(), l.primary.Last(),
		required, strings.Join(all, ", "))
}

func (w *members) elects(b *scripted) error {
	former := w.primary.m.leading()
	view := election.State{InSync: []election.Member{b.m.Self}}
	for _, p := range former.Roster.peers {
		if p.stage.isMember() && p.member != b.m.Self {
			view.InSync = append(view.InSync, p.member)
		}
	}
	slices.SortFunc(view.InSync, func(x, y election.Member) int { return strings.Compare(x.Name, y.Name) })
	b.m.upstream = nil
	_, _, err := b.m.Elected(Election{
		Epoch: former.Epoch + 1, View: view, Former: former.m.Self, Authority: w.now + Authority,
	})
	w.primary = b
	w.waits()
	return err
}

// waits says for whom a takeover waits.
func (w *members) waits() {
	t := w.primary.m.takingOver()
	peers, sessions := t.state.Waiting()
	w.say("%s waits for peers %v, sessions %v; it holds %d, and lacks %v", w.primary.name, peers, sessions,
		t.state.Last(), t.state.Lacks(9))
}

func (w *members) answers(c *scripted) error {
	t, f := w.primary.m.takingOver(), c.m.following()
	known, err := f.backup.Answer(t.epoch())
	if err != nil {
		return err
	}
	f.start = nil
	runs, err := f.m.runsOf(f.backup.History(), known)
	if err != nil {
		return err
	}
	announced, err := wire.RunsFromProto(runs)
	if err != nil {
		return err
	}
	if err := t.state.PeerKnows(f.backup.History().Starts(), t.m.open(announced)); err != nil {
		return err
	}
	t.state.PeerAnswered(replicaID(c.m.Self))
	w.waits()
	return nil
}
