package cluster

import (
	"fmt"
	"math"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// A Ledger is what is known of one client's calls.
type Ledger struct {
	Client string
	// Killed clients may have begun calls that nobody has heard of.
	Killed bool
	// Forgiven: what this client was told may be lost with it.
	LossAllowed bool
	Started     uint64
	Calls       []ledger.Call
	Received    []ledger.Received // in the chat
}

// A Verdict is what comparing ledgers with what was executed says.
type Verdict struct {
	Calls, Failed int
	// Lost calls were accepted, and aren't in the history.
	Lost int
	// Contradicted calls were accepted, and stand at another place than their replies said.
	Contradicted int
	// Told calls are lost too, but their client was told so (DataLoss), or died with what it knew
	// (Forgiven).
	Excused int
	// Duplicated counts every execution of a call but its first.
	Duplicated int
	// Refused calls were executed, although their error said that they never would be.
	Refused int
	// Reordered calls were executed before one that was accepted before they began.
	Reordered int
	// Stray entries are of calls that nobody made.
	Stray int
	// Findings says it in words; the first maxFindings of them.
	Findings []string
}

const maxFindings = 20

func (v *Verdict) addFinding(format string, args ...any) {
	if len(v.Findings) < maxFindings {
		v.Findings = append(v.Findings, fmt.Sprintf(format, args...))
	}
}

// Sound reports whether the service kept its promises; calls may have failed nevertheless.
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

// never is the end of a call whose end nobody has seen.
const never = time.Duration(math.MaxInt64)

// Judge compares the clients' ledgers with a history: what one replica has executed, in order.
func Check(history []ledger.Entry, ledgers []Ledger) Verdict {
	var v Verdict
	position := make(map[ledger.Entry]int, len(history)) // from 1
	for i, e := range history {
		if first, ok := position[e]; ok {
			v.Duplicated++
			v.addFinding("%v stands at %d and at %d", e, first, i+1)
			continue
		}
		position[e] = i + 1
	}
	// When the call at each place began and ended, as far as it is known.
	began, ended := make([]time.Duration, len(history)+1), make([]time.Duration, len(history)+1)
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
					v.addFinding("%v was accepted at %d, and is lost: %d calls were executed", e, c.Position, len(history))
				} else {
					v.Contradicted++
					v.addFinding("%v was accepted at %d, and stands at %d of %d", e, c.Position, at, len(history))
				}
				continue
			case c.Code != codes.OK:
				v.Failed++
				if at != 0 && isRefusal(c.Code) && !c.IsChat { // the chat's other lines may be the reason
					v.Refused++
					v.addFinding("%v was refused (%v: %s), and stands at %d", e, c.Code, c.Text, at)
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
			v.addFinding("%v stands at %d, and nobody has called it", e, i+1)
		}
	}
	earliest := never
	for at := len(history); at > 0; at-- {
		if earliest < began[at] {
			v.Reordered++
			v.addFinding("%v at %d began after the end of a call that stands behind it", history[at-1], at)
		}
		earliest = min(earliest, ended[at])
	}
	return v
}

// hears compares what a client has heard in the chat with what was executed: each of its members
// hears one line after the other, and leaves out none.
func (v *Verdict) checkChat(l Ledger, position map[ledger.Entry]int) {
	last := map[uint64]uint64{} // places, by members
	lossAt := l.lastDataLoss()
	for _, h := range l.Received {
		line := h.Line
		switch before, some := last[h.Member]; {
		case some && line.Position <= before:
			v.Duplicated++
			v.addFinding("member %d of %s has heard %v at %d after what is at %d", h.Member, l.Client, line.Entry, line.Position,
				before)
		case some && line.After != before:
			v.Lost++
			v.addFinding("member %d of %s has heard %v at %d, and not what is at %d before it", h.Member, l.Client,
				line.Entry, line.Position, line.After)
		}
		last[h.Member] = line.Position
		switch at := position[line.Entry]; {
		case uint64(at) == line.Position:
		case l.LossAllowed || h.At <= lossAt:
			v.Excused++
		default:
			v.Contradicted++
			v.addFinding("member %d of %s has heard %v at %d, and it stands at %d", h.Member, l.Client, line.Entry,
				line.Position, at)
		}
	}
}

// told is up to when the client was told of a loss.
func (l Ledger) lastDataLoss() time.Duration {
	lossAt := time.Duration(-1)
	for _, c := range l.Calls {
		if c.Code == codes.DataLoss {
			lossAt = max(lossAt, c.End)
		}
	}
	return lossAt
}

// isRefusal says whether an error promises that the call wasn't executed and never will be.
func isRefusal(c codes.Code) bool {
	return c == codes.Unavailable || c == codes.ResourceExhausted || c == codes.FailedPrecondition
}

// Longest is the longest of the calls that were in flight at any time in [from, to].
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
