package deadletter

import (
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/nested"
)

// A verb is what a command does to a row.
type verb int

const (
	list verb = iota
	retry
	discard
)

// An action is the meaning of a pb.DeadLetterAction.
type action struct {
	verb         verb
	isForPending bool // it applies to pending tasks, and not to dead letters
}

var actions = map[pb.DeadLetterAction]action{
	pb.DeadLetterAction_DEAD_LETTER_ACTION_UNSPECIFIED:     {verb: list},
	pb.DeadLetterAction_DEAD_LETTER_ACTION_RETRY:           {verb: retry},
	pb.DeadLetterAction_DEAD_LETTER_ACTION_DISCARD:         {verb: discard},
	pb.DeadLetterAction_DEAD_LETTER_ACTION_LIST_PENDING:    {verb: list, isForPending: true},
	pb.DeadLetterAction_DEAD_LETTER_ACTION_RETRY_PENDING:   {verb: retry, isForPending: true},
	pb.DeadLetterAction_DEAD_LETTER_ACTION_DISCARD_PENDING: {verb: discard, isForPending: true},
}

// A command is a valid request of an operator.
type command struct {
	action

	rows  *tables.DB
	table string // only this table, unless it is empty
	timer string // only the timer or the task of this name, unless it is empty
	key   string // only the rows at or below this key

	// isForAdoption selects only the calls to other shards that may have run before a restore.
	isForAdoption bool
}

// newCommand returns the command for req, or an error with a gRPC status.
func newCommand(req *pb.DeadLettersRequest, rows *tables.DB) (*command, error) {
	a, isKnown := actions[req.GetAction()]
	if !isKnown {
		return nil, status.Errorf(codes.InvalidArgument,
			"understudy: unknown action on dead letters: %v", req.GetAction())
	}

	// The request calls work "inherited" if a restored group has it from the lost one.
	c := &command{action: a, rows: rows, key: string(req.GetKey()), isForAdoption: req.GetInherited()}

	// The operator may name a table of timers or of calls, or else one timer or task.
	name := req.GetTable()
	holdsWork := (tables.IsTimerTable(name) || tables.IsOutboxTable(name)) && rows.Catalog().Tables[name] != nil
	switch {
	case name == "" || holdsWork:
		c.table = name
	case rows.Catalog().Timers[name] != nil:
		c.timer = name
	default: // an empty list would hide a typing error
		return nil, status.Errorf(codes.InvalidArgument, "understudy: the service has no task or timer %.200q; "+
			"name one, or a table such as %s", name, tables.Outbox)
	}

	// Refuse to discard pending tasks without a name or a key. That would drop all the work that
	// the service has accepted, also the healthy part.
	selectsAll := req.GetTable() == "" && c.key == ""
	if c.verb == discard && c.isForPending && selectsAll {
		return nil, status.Error(codes.InvalidArgument, "understudy: to discard pending tasks, name a task or a key")
	}
	return c, nil
}

// scans reports whether a table may have rows that c selects.
func (c *command) scans(table string) bool {
	switch {
	case c.table != "" && table != c.table:
		return false
	case c.isForPending && c.rows.Catalog().TaskOf(table) == nil:
		return false
	case c.timer != "": // the timer with the empty key is in GroupTimers
		return table == tables.TimerTable(c.timer) || table == tables.GroupTimers
	}
	return tables.IsTimerTable(table) || tables.IsOutboxTable(table)
}

// selects reports whether c applies to a row of a table that it scans.
func (c *command) selects(row tables.Row) bool {
	if !slot.Covers(c.key, row.Key) || !c.mayResolve(row) {
		return false
	}
	if tables.IsOutboxTable(row.Table) { // a one-way call to another group; only dead ones are selected
		return nested.DecodeCall(row.Value).GetDead()
	}

	// Skip a timer that only a newer release declares. This one does not know which rows belong to
	// it. If it discarded the timer of a task, the task's request would stay forever.
	if c.rows.IsCarriedTimer(row.Table, row.Key) {
		return false
	}

	// Several timers share the table GroupTimers, so the table alone does not give the name.
	if name, _ := tables.TimerOf(row.Table, row.Key); c.timer != "" && name != c.timer {
		return false
	}
	isPending := !tables.DecodeTimer(row.Value).GetDead()
	return isPending == c.isForPending
}

// mayResolve reports whether this group is responsible for a row.
//
// Normally only the owner of a slot may resolve its dead letters. The exception follows a restore,
// which turns the outbox's calls into dead letters, because they may have run in the lost group.
// understudyctl shards adopt asks for those before the group owns any slot.
func (c *command) mayResolve(row tables.Row) bool {
	if c.isForAdoption {
		return tables.IsOutboxTable(row.Table) && nested.MayHaveRun(nested.DecodeCall(row.Value))
	}
	return row.IsIn(c.rows.Owned())
}
