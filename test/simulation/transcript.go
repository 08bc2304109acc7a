package simulation

import (
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
)

// talks holds what the callers of streaming calls have heard against the order.
func (v *verdict) talks() {
	for _, t := range v.rec.Talks {
		if t.Method != "Upload" {
			v.transcript(t)
		}
		v.said(t)
		v.end(t)
	}
	for _, e := range v.order {
		if strings.HasPrefix(e.Request.ID, goneID) {
			v.rec.Coverage.add("a handler was told that its caller has gone (S10)", 1)
		}
	}
}

// end holds how a call has ended against why it may.
func (v *verdict) end(t Talk) {
	switch code := t.Code(); {
	case code == codes.OK && (t.Method == "Chat" || t.Method == "Follow"):
		for _, f := range v.rec.Failovers {
			if at := f.Opened.Sub(v.rec.Began); at > t.Began && at < t.Ended {
				v.rec.Coverage.add("a takeover came in the middle of a chat, which went on", 1)
			}
		}
	case code == codes.Canceled && !t.Left && !v.rec.Gone[t.Host] &&
		!slices.ContainsFunc(v.rec.Plan.Faults, Fault.separates):
		v.find("S10: a call was ended, and its caller is there: %v", t)
	case t.isOverrun():
		v.rec.Coverage.add("a caller was told that it doesn't take what others have sent (S8)", 1)
	}
}

// transcript: what a caller has heard is a part of the order, without a gap (S6). What isn't there
// any more was undone, with all that came after it.
func (v *verdict) transcript(t Talk) {
	next, undone := t.From, false
	for _, h := range t.Heard {
		for next++; t.Method == "Chat" && next <= len(v.order) && !v.order[next-1].Request.Said; {
			next++
		}
		c := Call{Worker: t.Worker, Host: t.Host, Request: Request{ID: h.ID}, Stable: t.Stable, Ended: h.At,
			Kept: h.Kept, Reply: &h.Reply}
		at := v.place[h.ID]
		switch is := at > 0 && heard(at, v.order[at-1]) == h.Heard; {
		case is && (undone || at != next):
			v.find("S6: %v has heard %v, and that isn't what comes next, at %d", t, c, next)
			return
		case !is:
			undone = true
			v.undone(c, at)
		default:
			v.heard = append(v.heard, c)
		}
	}
}

// said: the requests of a call are executed in their order, and none without those before it (S1).
func (v *verdict) said(t Talk) {
	last := 0
	for i, id := range t.Said {
		at := v.place[id]
		switch {
		case at == 0:
			last = len(v.order) + 1
		case at <= last:
			v.find("S1: request %d of %v was executed at %d, and not after those before it", i+1, t, at)
			return
		default:
			last = at
		}
	}
}

// separates says whether the fault can part a client from the primary for so long that its
// streaming calls end (S10).
func (f Fault) separates() bool {
	return f.clients() || f.For > 2*time.Second && slices.Contains([]string{"pause", "partition", "cut"}, f.Kind)
}
