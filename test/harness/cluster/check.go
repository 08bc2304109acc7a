package cluster

import (
	"fmt"
	"math"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// A Ledger is the recorded history of one client.
type Ledger struct {
	Client string
	// Killed is set if the client was killed, and so may have started calls that it never reported.
	Killed bool
	// LossAllowed is set if the client's successful calls may be lost, as when it is killed below
	// Stable.
	LossAllowed bool
	Started     uint64
	Calls       []ledger.Call
	Received    []ledger.Received // chat lines
}

// A Verdict is the result of comparing client ledgers with the execution history.
type Verdict struct {
	Calls, Failed int
	// Lost calls succeeded but are missing from the history.
	Lost int
	// Contradicted calls are at a different position from the one in their reply.
	Contradicted int
	// Excused calls were lost, but their client received DataLoss or has LossAllowed set.
	Excused int
	// Duplicated counts every execution of a call but its first.
	Duplicated int
	// Refused calls were executed although their error guaranteed that they would not be.
	Refused int
	// Reordered calls were executed before a call that had succeeded before they started.
	Reordered int
	// Stray entries match no call of any client.
	Stray int
	// Findings describes the first maxFindings violations.
	Findings []string
}

const maxFindings = 20

func (v *Verdict) addFinding(format string, args ...any) {
	if len(v.Findings) < maxFindings {
		v.Findings = append(v.Findings, fmt.Sprintf(format, args...))
	}
}

// OK reports whether no guarantee was violated. Calls may still have failed.
func (v Verdict) OK() bool {
	return v.Lost == 0 && v.Contradicted == 0 && v.Duplicated == 0 && v.Refused == 0 && v.Reordered == 0 && v.Stray == 0
}

func (v Verdict) String() string {
	s := fmt.Sprintf("calls=%d failed=%d lost=%d contradicted=%d duplicated=%d refused=%d reordered=%d stray=%d",
		v.Calls, v.Failed, v.Lost, v.Contradicted, v.Duplicated, v.Refused, v.Reordered, v.Stray)
	if v.Excused > 0 {
		s += fmt.Sprintf(" told=%d", v.Excused)
	}
	return s
}

// never is the end time of a call that is not known to have succeeded.
const never = time.Duration(math.MaxInt64)

// Check compares the clients' ledgers with history, the entries that a replica executed in order.
func Check(history []ledger.Entry, ledgers []Ledger) Verdict {
	var v Verdict
	position := make(map[ledger.Entry]int, len(history)) // 1-based
	for i, e := range history {
		if first, ok := position[e]; ok {
			v.Duplicated++
			v.addFinding("%v was executed twice, at positions %d and %d", e, first, i+1)
			continue
		}
		position[e] = i + 1
	}
	// Start and end time of the call at each position, where known.
	began := make([]time.Duration, len(history)+1)
	ended := make([]time.Duration, len(history)+1)
	for i := range ended {
		ended[i] = never
	}
	seen := map[ledger.Entry]bool{}
	known := map[string]Ledger{}
	for _, l := range ledgers {
		known[l.Client] = l
		lossAt := l.lastDataLoss()
		for _, c := range l.Calls {
			e := ledger.Entry{Client: l.Client, Call: c.Call}
			at := position[e]
			v.Calls++
			seen[e] = true
			switch {
			case c.Code == codes.OK && (at == 0 || uint64(at) != c.Position):
				if l.LossAllowed || c.Start <= lossAt {
					v.Excused++
					continue
				}
				if at == 0 {
					v.Lost++
					v.addFinding("%v returned position %d but is missing from the %d executed calls",
						e, c.Position, len(history))
				} else {
					v.Contradicted++
					v.addFinding("%v returned position %d but was executed at %d of %d",
						e, c.Position, at, len(history))
				}
				continue
			case c.Code != codes.OK:
				v.Failed++
				if at != 0 && isRefusal(c.Code) && !c.IsChat { // a stream error may concern another line
					v.Refused++
					v.addFinding("%v was rejected (%v: %s) but executed at position %d", e, c.Code, c.Text, at)
				}
			}
			if at != 0 {
				began[at] = c.Start
				if c.Code == codes.OK {
					ended[at] = c.End
				}
			}
		}
	}
	for _, l := range ledgers {
		v.checkChat(l, position)
	}
	for i, e := range history {
		l, ok := known[e.Client]
		if !ok || !seen[e] && !l.Killed || !l.Killed && e.Call > l.Started {
			v.Stray++
			v.addFinding("%v was executed at position %d but never called", e, i+1)
		}
	}
	earliest := never
	for at := len(history); at > 0; at-- {
		if earliest < began[at] {
			v.Reordered++
			v.addFinding("%v at position %d started after a later-ordered call had returned", history[at-1], at)
		}
		earliest = min(earliest, ended[at])
	}
	return v
}

// checkChat verifies that each of a client's chat members received lines in execution order,
// without gaps or duplicates.
func (v *Verdict) checkChat(l Ledger, position map[ledger.Entry]int) {
	last := map[uint64]uint64{} // last position received, by member
	lossAt := l.lastDataLoss()
	for _, h := range l.Received {
		line := h.Line
		switch before, some := last[h.Member]; {
		case some && line.Position <= before:
			v.Duplicated++
			v.addFinding("member %d of %s received %v (position %d) after position %d",
				h.Member, l.Client, line.Entry, line.Position, before)
		case some && line.After != before:
			v.Lost++
			v.addFinding("member %d of %s received %v (position %d) but missed position %d", h.Member, l.Client,
				line.Entry, line.Position, line.After)
		}
		last[h.Member] = line.Position
		switch at := position[line.Entry]; {
		case uint64(at) == line.Position:
		case l.LossAllowed || h.At <= lossAt:
			v.Excused++
		default:
			v.Contradicted++
			v.addFinding("member %d of %s received %v with position %d, but it was executed at %d",
				h.Member, l.Client, line.Entry, line.Position, at)
		}
	}
}

// lastDataLoss returns when the client last received DataLoss, or -1 if it never did.
func (l Ledger) lastDataLoss() time.Duration {
	lossAt := time.Duration(-1)
	for _, c := range l.Calls {
		if c.Code == codes.DataLoss {
			lossAt = max(lossAt, c.End)
		}
	}
	return lossAt
}

// isRefusal reports whether c guarantees that the call is never executed.
func isRefusal(c codes.Code) bool {
	return c == codes.Unavailable || c == codes.ResourceExhausted || c == codes.FailedPrecondition
}

// Longest returns the highest latency of the calls in flight at any time in [from, to].
func Longest(ledgers []Ledger, from, to time.Duration) time.Duration {
	var longest time.Duration
	for _, l := range ledgers {
		for _, c := range l.Calls {
			if c.End >= from && c.Start <= to {
				longest = max(longest, c.End-c.Start)
			}
		}
	}
	return longest
}
