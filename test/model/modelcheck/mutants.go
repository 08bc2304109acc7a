//go:build mutants

package modelcheck

import (
	"fmt"

	"github.com/understudy-rpc/understudy/orderstate"
)

// Mutant is a rule to disable, with the scope in which to search for a violation.
type Mutant struct {
	Rule string
	// Scope is the name of one of Scopes.
	Scope string
	// Redundant, if set, explains why other rules mask the mutant, so no violation is expected.
	Redundant string
}

// Mutants lists every rule that the model checker can disable.
var Mutants = mutants()

func mutants() []Mutant {
	var ms []Mutant
	for _, row := range detected {
		ms = append(ms, Mutant{Rule: row[0], Scope: row[1]})
	}
	return append(ms, redundant...)
}

// redundant lists the mutants that cause no violation.
var redundant = []Mutant{
	{
		"R3 retention: acks are valid only in their epoch", "again",
		"a backup sends acknowledgements only to the primary of their epoch",
	},
	{
		"R12.4 sync-before-serve", "detached5",
		"replies wait for detached backups, and a backup that is behind the epoch's start waits for all sessions",
	},
	{
		"R17 relay", "relay",
		"a backup fetches missing messages",
	},
	{
		"R12.3 log selection: the highest epoch wins", "partition",
		"each run carries its epoch's start, which already supersedes the older entry",
	},
}

// detected pairs each rule with a scope that has a violation without it.
var detected = [][2]string{
	{"R17 relay: clients resend relayed requests", "relay"},
	{"R1 order-before-reply", "headers"},
	{"R1b stable acknowledgement", "stable1"},
	{"R1b stable acknowledgement: acks are valid only in their epoch", "joinagain"},
	{"R1b stable acknowledgement: clients receive required set changes", "evict"},
	{"R2 complete piggyback: sent entries do not count as held", "replies"},
	{"R2 complete piggyback: HeldUpTo resets in a new epoch", "stable1"},
	{"FIG. 8 reflection: clients retain reflected entries", "streams1"},
	{"R3 retention: reflection does not make an entry stable", "replies"},
	{"R3 retention: every required backup must acknowledge", "again"},
	{"R3 retention: an ack requires the message", "nulls"},
	{"R4 null message", "nulls"},
	{"R7 determinism: an entry keeps its original epoch", "again"},
	{"R8 atomic election: the former primary leaves the in-sync set", "partition"},
	{"R9 fencing: clients reject older epochs", "partition"},
	{"R9 fencing: backups reject older epochs", "partition"},
	{"R9 fencing: superseded entries are dropped", "partition"},
	{"I5 no silent loss: clients check every later epoch", "skipped"},
	{"I5 no silent loss: clients detect lost stable entries", "oldstore"},
	{"I5 no silent loss: backups refuse to drop stable entries", "oldstore"},
	{"R10 primary lease", "reads"},
	{"R11 session tracking: reads wait for detached backups", "readsdetached"},
	{"R12.4 sync-before-serve: calls wait for the old lease at Stable", "readsstable"},
	{"R11 session tracking: detaching requires a confirmation", "detached"},
	{"R11 session tracking: entries precede the confirmation", "detached"},
	{"R11 session tracking: replies wait for detached backups", "detached"},
	{"R11 session tracking: stale confirmations are ignored", "detached3"},
	{"R11 session tracking: a new session is detached", "detached"},
	{"R11 session tracking: a new epoch detaches all sessions", "detached6"},
	{"R11 session tracking: a takeover waits for attached sessions", "detached"},
	{"R11 session tracking: detaching requires all earlier epochs", "detached5"},
	{"R12.1 takeover prepare: no execution before the epoch starts", "clientcrash"},
	{"R12.1 takeover prepare: no acks before the epoch starts", "again"},
	{"R11 session tracking: replies wait for stable forwarded requests", "forward"},
	{"D12 quorum commit: a takeover merges a second log", "quorum"},
	{"D12 quorum commit: a joiner is no third replica", "quorumjoin"},
	{"D12 quorum commit: an eviction waits for the slow backup", "quorumevict"},
	{"R18 read index: a read needs a round that began after it arrived", "readrounds"},
	{"R21 outcome: below Stable, replies wait for stable outcomes", "outcome"},
	{"R21 outcome: a client's copy does not replace the outcome", "outcomestable"},
	{"R12.2 takeover wait: all in-sync peers must respond", "again"},
	{"R12.2 takeover wait: all attached sessions must respond", "takeover3"},
	{"R12.2 takeover wait: senders of missing messages must respond", "detached2"},
	{"R12.3 log selection: inherited entries stay unstable", "again"},
	{"R12.3 log selection: epoch starts supersede older entries", "partition"},
	{"R13 membership order: a joiner is required before it is in-sync", "join"},
	{"R13 membership order: a joiner catches up before it is in-sync", "join"},
	{"R13 membership order: a joiner's snapshot must be stable", "join"},
	{"R13 membership order: eviction updates etcd first", "evict"},
	{"R12.3 log selection: peers report control entries", "control3"},
	{"R11 session tracking: outputs wait for detached backups", "chatdetached"},
	{"S6 output acceptance: an abort status is treated as an output", "control"},
	{"S7 input acknowledgement", "chat"},
	{"S7 input acknowledgement: inputs are retained until stable", "chat"},
	{"S11 output lease", "chattime"},
	{"S11 output lease: an output identifies its tick", "chattime"},
	{"S11 output lease: tick numbers are not reused", "chattime"},
	{"S12 cross-session output", "chatstable"},
	{"S15 checkpoint barrier", "controljoin"},
	{"D1 stable checkpoint", "powercompact"},
	{"D3 durable acknowledgement: acks wait for the disk", "power"},
	{"D3 durable acknowledgement: replies wait for the primary's disk", "power"},
	{"D3 durable acknowledgement: a joiner's checkpoint must be durable", "powerjoin"},
	{"D4 journal identity", "powerlost"},
	{"D5 recovery by election", "powerold"},
	{"D6 recovery peer wait: the former primary stays in-sync", "powerlow2"},
	{"D6 recovery peer wait: all peers must respond below Stable", "powerlow2"},
	{"D7 recovery session wait", "powerlow"},
	{"R14 atomic handover: all entries are stable first", "handover"},
	{"R14 atomic handover: etcd records the epoch's start", "handover"},
	{"R14 atomic handover: resuming cancels the pending transaction", "handover"},
	{"R14 atomic handover: no reads during a handover", "handoverreads"},
	{"R14 atomic handover: the current turn finishes first", "effecthandover"},
	{"R15 stable passive checkpoint: unstable checkpoints are rejected", "passive"},
	{"R15 stable passive checkpoint: superseded checkpoints are rejected", "passivestale"},
	{"N1 ordered effect result", "effect"},
	{"N2 output commit: side effects wait for a stable log", "effect"},
	{"N2 output commit: replies wait for stable effect results", "effect"},
	{"N2 output commit: nested calls always use Stable", "nested"},
	{"N3 group session: a calling group does not report HeldUpTo", "nestedsecond"},
	{"N3 group session: every replica counts nested calls", "nestedsecond"},
	{"N3 group session: retries declare the same low-water mark", "nestedagain"},
	{"N4 nested reply retention", "nested"},
	{"R12.4 sync-before-serve: nested calls may run before serving", "nested"},
}

// Tested pairs the rules that are not modelled with the unit test that
// fails without them.
var Tested = [][2]string{
	{"N3 stable ticket", "TestUnstableTicketIsNotSent"},
	{"N3 inherited ticket", "TestSuccessorResendsTheSameTickets"},
	{"N3 ticket order", "TestSuccessorResendsTheSameTickets"},
	{"N3 tickets in checkpoints", "TestSuccessorResendsTheSameTickets"},
	{"N4 mark below open tickets", "TestSuccessorResendsTheSameTickets"},
	{"N4 mark fixed in the ticket", "TestSuccessorResendsTheSameTickets"},
	{"S2 input queue", "TestInputsAreQueuedUntilReceived"},
	{"S5 output retention", "TestOutputsAreRetainedUntilAcknowledged"},
	{"S8 stream flow control", "TestSlowReaderBlocksOnlyItsOwnStream"},
	{"S16 drain-before-restore", "TestDrainStreamsCancelsBlockedHandlers"},
}

// Caught is the result of checking a mutant.
type Caught struct {
	Mutant
	Result
}

// AsExpected reports whether the search found a violation exactly if the rule is not redundant.
func (c Caught) AsExpected() bool { return (c.Violation != nil) == (c.Redundant == "") }

func (c Caught) String() string {
	line := fmt.Sprintf("%-80s %-14s %8d states  ", c.Rule, c.Mutant.Scope, c.States)
	switch {
	case c.Violation != nil:
		return line + fmt.Sprintf("%2d steps: %v", c.Depth+1, c.Violation)
	case c.Redundant != "":
		return line + "redundant: " + c.Redundant
	default:
		return line + "NOT CAUGHT"
	}
}

// Catch disables the rule and searches its scope.
func (m Mutant) Catch(limits Limits) Caught {
	orderstate.Without = m.Rule
	for _, s := range Scopes {
		if s.Name == m.Scope {
			return Caught{m, Search(s, limits)}
		}
	}
	panic("no scope " + m.Scope)
}
