package node

import (
	"time"

	"google.golang.org/protobuf/types/known/typepb"
)

// A Request borrows a well-known message. Name is the key, JsonName a Kind, and Number a TTL in
// milliseconds.
type Request = typepb.Field

// The methods of both programs. Do takes a Request, and Dump returns a State as JSON in bytes.
const (
	Do   = "/upgrade.Shop/Do"
	Dump = "/upgrade.Shop/Dump"
)

// A Kind says what a Request does.
type Kind string

// The kinds of requests to cmd/payouts. Those from Ended on start a task.
const (
	Booking   Kind = "booking"   // writes a row with a TTL
	Counted   Kind = "counted"   // counts its commits, like the function done of a task
	Refused   Kind = "refused"   // counts, and then fails with FailedPrecondition
	Broken    Kind = "broken"    // counts, and then returns a plain error
	Panicking Kind = "panicking" // counts, and then panics
	Ended     Kind = "ended"     // succeeds, and keeps its key for two days
	Brief     Kind = "brief"     // succeeds, and keeps its key for BriefKeep
	Pending   Kind = "pending"   // run blocks until the repair
	Retrying  Kind = "retrying"  // run fails until the repair
	Dead      Kind = "dead"      // done makes a dead letter until the repair
	Discarded Kind = "discarded" // like Dead, but the test discards it
)

// RunSuffix ends the key of a count that has a random value, because an ordinary handler has
// counted a commit for the rest of that key.
const RunSuffix = "/run"

// BriefKeep is the time for which a task of the kind Brief keeps its key.
const BriefKeep = 130 * time.Second

// The tables whose rows have a TTL.
const (
	Bookings     = "bookings"
	EndedPayouts = "payout.ended"
	EndedBriefs  = "brief.ended"
)

// The files in the directory that the flag -receiver of cmd/payouts names.
const (
	ReceivedFile = "received" // has a line "KEY IDEMPOTENCY-KEY" for each attempt
	RepairedFile = "repaired" // makes all tasks succeed, if it exists
)

// A State describes the rows of a service.
type State struct {
	Expiry map[string]time.Time // by "TABLE KEY"
	Counts map[string]int64     // by key: the commits of a task's done, or of a call to cmd/quotes
}
