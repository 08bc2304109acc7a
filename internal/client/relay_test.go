package client

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// TestPaceChangesLate: a session that makes more or less than a thousand calls a second for a while
// isn't another one at once.
func TestPaceChangesLate(t *testing.T) {
	t.Parallel()
	var p pace
	now := 5 * time.Second
	p.begins(now)
	for _, step := range []struct {
		perSecond int
		during    time.Duration
		seldom    bool
	}{
		{100, 500 * time.Millisecond, false}, // it has just begun
		{100, 700 * time.Millisecond, true},
		{900, 10 * time.Second, true},
		{1100, 5 * time.Second, true},
		{1100, 6 * time.Second, false},
		{900, 5 * time.Second, false},
		{900, 6 * time.Second, true},
		{1_000_000, 900 * time.Microsecond, true}, // 900 at once
		{1_000_000, 200 * time.Microsecond, false},
		{1, 3 * time.Second, true},
	} {
		shown := 0
		for end := now + step.during; now < end; now += time.Second / time.Duration(step.perSecond) {
			if passOn := p.calls(now, false); p.seldom && !passOn {
				shown++
			}
		}
		if p.seldom != step.seldom {
			t.Errorf("after %v with %d calls a second it calls seldom: %v", step.during, step.perSecond, p.seldom)
		}
		if most := 1 + int(step.during/showsEvery); shown > most || step.during >= showsEvery && shown == 0 {
			t.Errorf("in %v with %d calls a second %d went to all", step.during, step.perSecond, shown)
		}
	}
}

// TestMoreCallsAreManyAtStable: frames don't wait for others there, so that few share a message.
func TestMoreCallsAreManyAtStable(t *testing.T) {
	t.Parallel()
	for _, stable := range []bool{false, true} {
		var p pace
		p.begins(0)
		now := time.Duration(0)
		for ; now < 5*time.Second; now += time.Millisecond {
			p.calls(now, stable)
		}
		for end := now + 5*time.Second; now < end; now += time.Second / 5000 {
			p.calls(now, stable)
		}
		if p.seldom != stable {
			t.Errorf("with 5000 calls a second, at Stable: %v, it calls seldom: %v", stable, p.seldom)
		}
	}
}

// another is a backup besides a, which has welcomed the source.
func another(t *testing.T, src *Source, a *Link) *Link {
	links := src.Relink(map[string]Address{"a": {Name: "a", Addr: "a:1"}, "b": {Name: "b", Addr: "b:1"}})
	b := links[slices.IndexFunc(links, func(l *Link) bool { return l != a })]
	welcomes(t, b)
	return b
}

func welcomes(t *testing.T, b *Link) {
	t.Helper()
	b.Begin(func() {})
	if err := b.Receive(&pb.AttachResponse{Welcome: &pb.Welcome{Protocol: wire.Protocol, Session: 1, Token: 1, Group: 1,
		Replica: "b", Incarnation: 2}}); err != nil {
		t.Fatal(err)
	}
}

// framesTo are the seqNums of what is sent on a link.
func framesTo(l *Link) (all []uint64) {
	for msgs := l.Take(); len(msgs) > 0; msgs = l.Take() {
		for _, m := range msgs {
			for _, f := range m.Frames {
				all = append(all, f.SeqNum)
			}
		}
	}
	return all
}

// TestWhatIsHeldBackGoesWhenItIsMissed: the primary passes a request on, and the source sends it to
// another replica when that may not have happened, or won't.
func TestWhatIsHeldBackGoesWhenItIsMissed(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		then func(t *testing.T, k *call, b *Link)
		want []uint64 // of frames that b is sent
	}{
		"nothing happens":     {func(*testing.T, *call, *Link) {}, nil},
		"its caller has gone": {func(_ *testing.T, k *call, _ *Link) { k.end(endAbandoned) }, []uint64{1}},
		"it was refused":      {func(_ *testing.T, k *call, _ *Link) { k.end(endRefused) }, nil},
		"there is another primary": {func(_ *testing.T, k *call, b *Link) {
			k.session.of.mu.Lock()
			defer k.session.of.mu.Unlock()
			k.session.newEpoch(20, election.Member{Name: "c", Incarnation: 3})
		}, []uint64{1}},
		"the stream begins anew": {func(t *testing.T, _ *call, b *Link) {
			b.End(StreamEnd{})
			welcomes(t, b)
		}, []uint64{1}},
		"the next one goes to all": {func(_ *testing.T, k *call, _ *Link) {
			k.session.of.mu.Lock()
			defer k.session.of.mu.Unlock()
			k.session.frames.pace.begins(k.session.of.elapsed())
			k.session.newCall(context.Background(), &Request{Method: "/a/b"}, false)
		}, []uint64{1, 2}},
		"the next one is large": {func(_ *testing.T, k *call, _ *Link) {
			k.session.of.mu.Lock()
			defer k.session.of.mu.Unlock()
			k.session.newCall(context.Background(), &Request{Message: make([]byte, wire.MaxInMessage+1)}, false)
		}, []uint64{1, 2}},
	} {
		t.Run(name, func(t *testing.T) {
			src, a := welcomed(t)
			b := another(t, src, a)
			src.mu.Lock()
			a.peer.passes, src.session.frames.pace = true, pace{shown: src.elapsed()}
			k := src.session.newCall(t.Context(), &Request{Method: "/a/b"}, false)
			var p prepared
			k.prepare(&p, true)
			src.mu.Unlock()
			if early := framesTo(b); !p.header.PassOn || len(early) > 0 {
				t.Fatalf("it is to be passed on: %v; b is sent %v", p.header.PassOn, early)
			}
			tt.then(t, k, b)
			if got := framesTo(b); !slices.Equal(got, tt.want) {
				t.Errorf("b is sent %v, want %v", got, tt.want)
			}
		})
	}
}
