package simulation

import (
	"cmp"
	"errors"
	"io"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
)

const (
	subscriptionSurvived = "a subscription continued after a takeover"
	stockReopened        = "a stock subscriber reopened at its position"
	expiredByKeep        = "a subscriber missed an event that newer ones had replaced"
	expiredByTTL         = "a subscriber missed an event whose TTL had ended"
	futureRefused        = "a position in the future was refused"
	lostUpdateReported   = "a lost update was reported as DataLoss"
	lostPositionRefused  = "a position from a lost event was refused"
	topicFollowed        = "a subscriber received an event from Topic.Follow"
	stalenessReported    = "a subscription ended because no primary confirmed it"
)

// maxStaleness is how long the documentation lets a subscriber wait for an acknowledged write.
const maxStaleness = 42 * time.Second

// subscriberEvents shows that the checks of subscriptions had something to check.
var subscriberEvents = []string{subscriptionSurvived, stockReopened, expiredByKeep, expiredByTTL, futureRefused,
	lostUpdateReported, lostPositionRefused, stalenessReported, topicFollowed}

// checkSubscriptions compares all live reads with the ledgers. It must follow checkCalls.
func (v *verifier) checkSubscriptions() {
	for _, lag := range v.rec.Lagging {
		v.failf("convergence: %s", lag)
	}
	if len(v.rec.Subscriptions) == 0 {
		return
	}
	v.checkNumbers()
	sightings := v.sightings()
	for _, s := range v.rec.Subscriptions {
		v.checkSubscriptionEnd(s)
		v.checkStaleness(s, sightings[s.Cell])
		if len(s.Updates) > 0 {
			v.checkUpdates(s)
			v.checkFirstUpdate(s, sightings[s.Cell])
			v.countSubscription(s)
		}
	}
}

// checkSubscriptionEnd checks the status of a subscription. No failover or move may end it.
func (v *verifier) checkSubscriptionEnd(s Subscription) {
	switch code := status.Code(s.Err); {
	case code == codes.OutOfRange:
		if len(s.Updates) == 0 || s.Updates[len(s.Updates)-1].Range.Reason == "" {
			v.failf("out of range: the status lacks the kept range: %v", s)
		}
	case s.reportsPromotion():
		if !v.hasPromotion() {
			v.failf("data loss: no operator has promoted a replica: %v", s)
		}
	case strings.Contains(s.Err.Error(), "resume the stream"):
		v.failf("continuity: %v", s)
	case s.Host == stockHost && code == codes.Internal: // gRPC reports some broken connections so
	case outcomeOf(code) == Unexpected, errors.Is(s.Err, io.EOF), strings.Contains(s.Err.Error(), "resumable"):
		v.failf("unexpected outcome: %v", s)
	}
}

func (v *verifier) hasPromotion() bool {
	counts := v.rec.Coverage.Counts()
	return counts[promoted]+counts[promotedReplay]+counts[promotedUnresumed] > 0
}

// checkStaleness checks that each Recv of a subscription returned within maxStaleness once any
// client had seen a later state of its cell.
func (v *verifier) checkStaleness(s Subscription, sightings []sighting) {
	v.rec.Coverage.add(stalenessReported, boolToInt(strings.Contains(s.Err.Error(), "may be stale")))
	if s.WaitingSince == 0 {
		return
	}

	known := s.After // the length of the ledger up to which the subscriber needs no update
	end := ReceivedUpdate{At: s.Ended, WaitingSince: s.WaitingSince}
	for _, u := range append(slices.Clip(s.Updates), end) {
		isOverdue := func(later sighting) bool { return later.length > known && u.At-later.at > maxStaleness }
		acceptsAnyStart := s.Method == everyEvent && known == 0 // the events may all have expired
		if u.At-u.WaitingSince > maxStaleness && !acceptsAnyStart && slices.ContainsFunc(sightings, isOverdue) {
			v.failf("staleness: %v waited at %d entries from %v to %v", s, known, u.WaitingSince, u.At)
			return
		}
		known = cmp.Or(u.Number, u.State.Length)
	}
}

// startsAtLostEvent reports whether a subscription was opened at the position of an event that the
// final ledger lacks.
func (v *verifier) startsAtLostEvent(s Subscription) bool {
	return s.Token != 0 && !v.hasState(s.Cell, Version{s.After, s.From})
}

// startsAtRepeatedCall reports whether a subscription was opened at the event of a call that a
// restore has finished again, with other results of its side effects.
func (v *verifier) startsAtRepeatedCall(s Subscription) bool {
	if s.Token == 0 || s.After == 0 || !v.rec.Discarded.overlaps(0, s.Ended) {
		return false
	}
	return !strings.HasPrefix(v.ledgerOf(s.Cell)[s.After-1].Effect, s.FromEffect)
}

// checkUpdates checks the updates of a subscription in order. It stops at the first violation,
// which usually causes more.
func (v *verifier) checkUpdates(s Subscription) {
	position := s.After
	violations := len(v.violations)
	wasLost := false
	for i, u := range s.Updates {
		isLost := !v.hasState(s.Cell, u.State)
		switch {
		case u.Copies < u.MinCopies:
			v.failf("stable updates: %v received %+v, which not every in-sync replica had", s, u)
		case i > 0 && u.State.Length < s.Updates[i-1].State.Length:
			v.failf("monotonic updates: %v received %+v after %+v", s, u, s.Updates[i-1])
		case i > 0 && u.Update == s.Updates[i-1].Update:
			v.failf("event order: %v received %+v twice", s, u)
		case u.Number > 0 && position > 0 && u.Number != position+1:
			v.failf("event order: %v received event %d at position %d", s, u.Number, position)
		case wasLost && !isLost:
			v.failf("lost updates: %v continued in another history with %+v", s, u)
		case isLost && !wasLost:
			v.checkLostUpdate(s, u)
		case !isLost && v.startsAtLostEvent(s) && u.Range.Reason == "":
			v.failf("unique positions: %v began at a lost event, and continued with %+v", s, u)
		case !isLost:
			v.checkContent(s, u, position)
		}
		if len(v.violations) > violations {
			return
		}
		position = u.Number
		wasLost = isLost
	}
}

// hasState reports whether the cell's final ledger has passed through the given state.
func (v *verifier) hasState(cell int, state Version) bool {
	ledger := v.ledgerOf(cell)
	return state.Length == 0 || state.Length <= len(ledger) && ledger[state.Length-1].seen() == state.Last
}

// checkLostUpdate checks that the loss of an update's state was allowed, and reported to its
// client. The update may have been buffered since the subscription began.
func (v *verifier) checkLostUpdate(s Subscription, u ReceivedUpdate) {
	loss := v.rec.Loss
	mayLoseStable := v.rec.Discarded.overlaps(s.Began, u.At) ||
		loss.Possible && loss.Damaged && v.rec.Plan.Disks == journal.Async
	switch {
	case s.Stable && !mayLoseStable:
		v.failf("stable updates: %v received %+v, which is not in the ledger", s, u)
	case v.dataLossAt[s.Host] >= s.Began:
		v.rec.Coverage.add(lostUpdateReported, 1)
	case !v.rec.Gone[s.Host]: // neither a stock client nor one that has exited can receive DataLoss
		v.failf("lost updates: %v received %+v, which is not in the ledger, but no DataLoss", s, u)
	}
}

// checkContent checks an update whose state is in the ledger, and that followed the given position.
func (v *verifier) checkContent(s Subscription, u ReceivedUpdate, position int) {
	ledger := v.ledgerOf(s.Cell)[:u.State.Length]
	want := v.state[0][s.Cell]
	if len(ledger) > 0 {
		want = v.state[v.index[ledger[len(ledger)-1].Request.ID]][s.Cell]
	}
	upgrade := v.rec.Plan.Upgrade
	isReinterpreted := upgrade != nil && upgrade.Strategy == promoteFull // see promoteReplayed
	switch {
	case s.describesSnapshot(u) && u.Value != want && !isReinterpreted:
		v.failf("consistent updates: %v received %+v, want value %d", s, u, want)
	case u.Range.Reason != "":
		v.checkRange(s, u, position)
	case s.Method == latestValue:
	case u.Number < 1 || u.Number > len(ledger) || ledger[u.Number-1].seen() != u.Event:
		v.failf("consistent updates: %v received %+v, whose event is not in the ledger", s, u)
	case position == 0:
		v.checkExpired(s, u, 0, u.Number)
	}
}

// checkRange checks that an OutOfRange status was justified, and that it has the kept range.
func (v *verifier) checkRange(s Subscription, u ReceivedUpdate, position int) {
	kept := u.Range
	switch {
	case kept.Last != u.State.Length || kept.First > kept.Last+1 ||
		kept.First <= max(0, kept.Last-v.rec.Plan.Subscribers.Keep):
		v.failf("out of range: %v has the wrong range for a ledger of %d entries", s, u.State.Length)
	case v.startsAtLostEvent(s):
		v.rec.Coverage.add(lostPositionRefused, 1)
	case u.IsRenumbered && v.hasPromotion():
	case u.IsRenumbered && v.startsAtRepeatedCall(s):
		v.rec.Coverage.add(lostPositionRefused, 1)
	case kept.Reason == "POSITION_IN_FUTURE" && position > kept.Last:
		v.rec.Coverage.add(futureRefused, 1)
		v.checkExpired(s, u, 0, kept.First)
	case kept.Reason == "EVENTS_EXPIRED" && position > 0 && kept.First > position+1:
		isReplaced := kept.Last-position > v.rec.Plan.Subscribers.Keep
		v.rec.Coverage.add(expiredByKeep, boolToInt(isReplaced))
		v.rec.Coverage.add(expiredByTTL, boolToInt(!isReplaced))
		v.checkExpired(s, u, position, kept.First)
	default:
		v.failf("out of range: %v was refused at position %d without a reason", s, position)
	}
}

// checkExpired checks that the events between the numbers after and first could have expired before
// u was computed.
func (v *verifier) checkExpired(s Subscription, u ReceivedUpdate, after, first int) {
	c := v.rec.Plan.Subscribers
	for n := max(after, u.State.Length-c.Keep) + 1; n < first; n++ {
		e := v.ledgerOf(s.Cell)[n-1]
		due := time.UnixMicro(e.Now).Sub(v.rec.Began) + c.TTL.Truncate(time.Millisecond)
		if !c.hasTTL(e) || u.At < due {
			v.failf("out of range: %v skips event %d, which had not expired before %+v", s, n, u)
			return
		}
	}
}

// A sighting shows that a cell's ledger had reached a length at some time.
type sighting struct {
	at     time.Duration
	length int
}

// sightings returns those of all updates and accepted writes that were not lost, by cell.
func (v *verifier) sightings() (byCell [len(Cells{})][]sighting) {
	for _, s := range v.rec.Subscriptions {
		for _, u := range s.Updates {
			if v.hasState(s.Cell, u.State) {
				byCell[s.Cell] = append(byCell[s.Cell], sighting{u.At, u.State.Length})
			}
		}
	}
	for _, c := range v.rec.Calls {
		if cell := c.Request.Cell; c.Outcome == Accepted && !c.Request.Read && v.matchRows(c) {
			byCell[cell] = append(byCell[cell], sighting{c.Ended, c.Reply.Index})
		}
	}
	return byCell
}

// checkFirstUpdate checks that a subscription at Stable does not start with an older state than
// any client had seen before. A subscriber that reopens therefore never goes back either.
//
// It skips the subscriptions that may follow a loss of data. The group may then have kept a call
// but not its side effects, so that the same entry commits a second time, and later.
func (v *verifier) checkFirstUpdate(s Subscription, sightings []sighting) {
	first := s.Updates[0]
	if !s.Stable || !s.describesSnapshot(first) || v.rec.Loss.Possible || v.rec.Discarded.overlaps(0, first.At) {
		return
	}
	for _, earlier := range sightings {
		if earlier.at < s.Began && earlier.length > first.State.Length {
			v.failf("monotonic updates: %v began with %+v, but a client saw %d entries at %v",
				s, first, earlier.length, earlier.at)
			return
		}
	}
}

func (v *verifier) countSubscription(s Subscription) {
	first := s.Updates[0]
	last := s.Updates[len(s.Updates)-1]
	v.rec.Coverage.add("a subscriber received an update", len(s.Updates))
	v.rec.Coverage.add(topicFollowed, boolToInt(s.IsShared && first.Number > 0))
	v.rec.Coverage.add(stockReopened, boolToInt(s.Host == stockHost && s.After > 0 && first.Number > 0))
	v.rec.Coverage.add(subscriptionSurvived, boolToInt(slices.ContainsFunc(v.rec.Failovers,
		func(f replica.Failover) bool {
			servingAt := f.ServingAt.Sub(v.rec.Began)
			return first.At < servingAt && servingAt < last.At
		})))
}
