package simulation

import (
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
)

// checkStreams compares all streaming calls with the ledger.
func (v *verifier) checkStreams() {
	for _, t := range v.rec.Streams {
		if t.Method != "Upload" {
			v.checkReceived(t)
		}
		v.checkSent(t)
		v.checkStreamEnd(t)
		v.checkRowHasMoved(t)
		v.checkReclaimed(t)
	}
	for _, e := range v.order {
		if strings.HasPrefix(e.Request.ID, goneID) {
			v.rec.Coverage.add("a stream handler saw its caller leave", 1)
		}
	}
}

// checkStreamEnd checks that a streaming call was not canceled without a reason.
func (v *verifier) checkStreamEnd(t StreamCall) {
	// A forced recovery cancels the streams that are open, because they may have ended before.
	metLoss := slices.ContainsFunc(v.rec.AcceptedLosses, func(loss acceptedLoss) bool {
		return loss.overlaps(t.Began, t.Ended)
	})

	switch code := t.Code(); {
	case code == codes.OK && (t.Method == "Chat" || t.Method == "Follow"):
		for _, f := range v.rec.Failovers {
			if at := f.ServingAt.Sub(v.rec.Began); at > t.Began && at < t.Ended {
				v.rec.Coverage.add("a bidirectional stream survived a takeover", 1)
			}
		}
	case code == codes.Canceled && !t.Canceled && !v.rec.Gone[t.Host] && !metLoss &&
		!slices.ContainsFunc(v.rec.Plan.Faults, Fault.mayDisconnectClient):
		v.failf("stream expiry: call was canceled although its caller was connected: %v", t)
	}
}

// checkReceived checks that a stream's outputs are a contiguous part of the ledger. If an output
// was lost in a failover, all later outputs must have been lost too.
func (v *verifier) checkReceived(t StreamCall) {
	ledger := v.ledgerOf(t.Cell)
	next := t.From
	lost := false
	for _, h := range t.Received {
		for next++; t.Method == "Chat" && next <= len(ledger) && !ledger[next-1].Request.Chat; {
			next++
		}
		c := Call{Worker: t.Worker, Host: t.Host, Request: Request{ID: h.ID}, Stable: t.Stable, Ended: h.At,
			Buffered: h.Buffered, Reply: &h.Reply}
		at := v.indexIn(t.Cell, h.ID)
		switch found := at > 0 && newOutput(at, ledger[at-1]) == h.Output; {
		case found && (lost || at != next):
			v.failf("output order: %v received %v, want entry %d", t, c, next)
			return
		case !found:
			lost = true
			v.checkLostReply(c, at)
		default:
			v.outputs = append(v.outputs, c)
		}
	}
}

// checkSent checks that the executed requests of a stream are a prefix of those sent, in order.
func (v *verifier) checkSent(t StreamCall) {
	last := 0
	for i, id := range t.Sent {
		at := v.index[id]
		switch {
		case at == 0:
			last = len(v.order) + 1
		case at <= last:
			v.failf("input order: request %d of %v was executed as entry %d, but not after all earlier requests",
				i+1, t, at)
			return
		default:
			last = at
		}
	}
}

// mayDisconnectClient reports whether the fault can separate a client from the primary for long
// enough to expire its streams.
func (f Fault) mayDisconnectClient() bool {
	cutsOffClients := slices.Contains([]string{"pause", "partition", "drop", isolateWithCaller}, f.Kind)

	// A stream expires after 3 s, of which the client's next dial can take one.
	isLong := f.For > 2*time.Second
	return f.affectsClients() || (cutsOffClients && isLong)
}
