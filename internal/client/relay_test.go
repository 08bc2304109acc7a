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

// Crossing 1,000 calls per second only briefly does not change a session's classification.
func TestRateEstimatorHysteresis(t *testing.T) {
	t.Parallel()
	var p rateEstimator
	now := 5 * time.Second
	p.reset(now)
	for _, step := range []struct {
		perSecond int
		during    time.Duration
		lowRate   bool
	}{
		{100, 500 * time.Millisecond, false}, // a new session starts as high-rate
		{100, 700 * time.Millisecond, true},
		{900, 10 * time.Second, true},
		{1100, 5 * time.Second, true},
		{1100, 6 * time.Second, false},
		{900, 5 * time.Second, false},
		{900, 6 * time.Second, true},
		{1_000_000, 900 * time.Microsecond, true}, // a burst of 900
		{1_000_000, 200 * time.Microsecond, false},
		{1, 3 * time.Second, true},
	} {
		fannedOut := 0
		for end := now + step.during; now < end; now += time.Second / time.Duration(step.perSecond) {
			if relayed := p.record(now, false); p.lowRate && !relayed {
				fannedOut++
			}
		}
		if p.lowRate != step.lowRate {
			t.Errorf("after %v at %d calls/s: lowRate = %v, want the opposite", step.during, step.perSecond, p.lowRate)
		}
		if limit := 1 + int(step.during/fanOutInterval); fannedOut > limit ||
			step.during >= fanOutInterval && fannedOut == 0 {
			t.Errorf("%v at %d calls/s: %d fan-outs, want one per fanOutInterval",
				step.during, step.perSecond, fannedOut)
		}
	}
}

// Frames are not delayed at Stable, so batching pays off only at a higher rate.
func TestHighRateThresholdIsHigherAtStable(t *testing.T) {
	t.Parallel()
	for _, stable := range []bool{false, true} {
		var p rateEstimator
		p.reset(0)
		now := time.Duration(0)
		for ; now < 5*time.Second; now += time.Millisecond {
			p.record(now, stable)
		}
		for end := now + 5*time.Second; now < end; now += time.Second / 5000 {
			p.record(now, stable)
		}
		if p.lowRate != stable {
			t.Errorf("5000 calls/s, stable = %v: lowRate = %v, want the opposite", stable, p.lowRate)
		}
	}
}

// addBackup adds a connected backup named b.
func addBackup(t *testing.T, cl *Client, a *Link) *Link {
	links := cl.UpdateLinks(map[string]Address{"a": {Name: "a", Addr: "a:1"}, "b": {Name: "b", Addr: "b:1"}})
	b := links[slices.IndexFunc(links, func(l *Link) bool { return l != a })]
	sendWelcome(t, b)
	return b
}

func sendWelcome(t *testing.T, b *Link) {
	t.Helper()
	b.Begin(func() {})
	if err := b.Receive(&pb.AttachResponse{Welcome: &pb.Welcome{Protocol: wire.Protocol, Session: 1, Token: 1, Group: 1,
		Replica: "b", Incarnation: 2}}); err != nil {
		t.Fatal(err)
	}
}

// framesTo drains a link and returns the seqNums of its frames.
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

// The client sends a relayed request to the backups itself whenever the relay may have failed.
func TestRelayedRequestFallsBackToFanOut(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		then func(t *testing.T, c *call, b *Link)
		want []uint64 // seqNums sent to backup b
	}{
		"no failure":     {func(*testing.T, *call, *Link) {}, nil},
		"call abandoned": {func(_ *testing.T, c *call, _ *Link) { c.end(endAbandoned) }, []uint64{1}},
		"call rejected":  {func(_ *testing.T, c *call, _ *Link) { c.end(endRejected) }, nil},
		"primary changes": {func(_ *testing.T, c *call, b *Link) {
			c.session.client.mu.Lock()
			defer c.session.client.mu.Unlock()
			c.session.newEpoch(20, election.Member{Name: "c", Incarnation: 3})
		}, []uint64{1}},
		"stream reconnects": {func(t *testing.T, _ *call, b *Link) {
			b.End(StreamEnd{})
			sendWelcome(t, b)
		}, []uint64{1}},
		"next request fans out": {func(_ *testing.T, c *call, _ *Link) {
			c.session.client.mu.Lock()
			defer c.session.client.mu.Unlock()
			c.session.frames.rate.reset(c.session.client.elapsed())
			c.session.newCall(context.Background(), &Request{Method: "/a/b"}, false)
		}, []uint64{1, 2}},
		"next request is large": {func(_ *testing.T, c *call, _ *Link) {
			c.session.client.mu.Lock()
			defer c.session.client.mu.Unlock()
			c.session.newCall(context.Background(), &Request{Message: make([]byte, wire.MaxInMessage+1)}, false)
		}, []uint64{1, 2}},
	} {
		t.Run(name, func(t *testing.T) {
			cl, a := newOpenClient(t)
			b := addBackup(t, cl, a)
			cl.mu.Lock()
			a.peer.relays, cl.session.frames.rate = true, rateEstimator{lastFanOut: cl.elapsed()}
			c := cl.session.newCall(t.Context(), &Request{Method: "/a/b"}, false)
			var p prepared
			c.prepare(&p, true)
			cl.mu.Unlock()
			if early := framesTo(b); !p.header.Relay || len(early) > 0 {
				t.Fatalf("Relay = %v, frames to b = %v; want true and none", p.header.Relay, early)
			}
			tt.then(t, c, b)
			if got := framesTo(b); !slices.Equal(got, tt.want) {
				t.Errorf("frames to b = %v, want %v", got, tt.want)
			}
		})
	}
}

// A busy client leaves primary-only requests to the primary, except for the periodic request that
// detects a dead connection to a backup.
func TestPrimaryOnlyRequestsFanOutPeriodically(t *testing.T) {
	t.Parallel()
	cl, a := newOpenClient(t)
	addBackup(t, cl, a)
	cl.methods.merge([]*pb.MethodOptions{{Method: "/a.B/C", PrimaryOnly: true}})
	cl.mu.Lock()
	defer cl.mu.Unlock()
	a.peer.relays = true
	rate := &cl.session.frames.rate
	rate.reset(cl.elapsed() + time.Hour) // the bucket stays full
	c := cl.session.newCall(t.Context(), &Request{Method: "/a.B/C"}, false)
	if !c.chooseRelay(0) {
		t.Error("a primary-only request fans out, want it relayed")
	}
	rate.lastFanOut = cl.elapsed() - fanOutInterval
	if c.chooseRelay(0) {
		t.Error("the first request after fanOutInterval is relayed, want a fan-out")
	}
}
