package executor

import (
	"bytes"
	"cmp"
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/locks"
	"github.com/understudy-rpc/understudy/replica/internal/nested"
)

// deadLetterPage is how many dead letters become durable together.
const deadLetterPage = 256

// DeadLetters implements Admin.DeadLetters.
func (a *ShardAdmin) DeadLetters(
	ctx context.Context, req *pb.DeadLettersRequest, send func(*pb.DeadLettersResponse) error,
) error {
	if _, known := pb.DeadLetterAction_name[int32(req.GetAction())]; !known {
		return status.Errorf(codes.InvalidArgument, "understudy: unknown action on dead letters: %v", req.GetAction())
	}
	match := func(table string) bool {
		return (tables.IsTimerTable(table) || tables.IsOutboxTable(table)) &&
			(req.GetTable() == "" || req.GetTable() == table)
	}
	selects := func(row tables.Row) bool {
		if req.GetInherited() {
			return tables.IsOutboxTable(row.Table) && nested.DecodeCall(row.Value).GetInherited()
		}
		return row.IsIn(a.m.rows.Owned())
	}
	var last orderstate.OrderNum
	var page []*pb.DeadLettersResponse
	flush := func() error { // reports nothing that a failover can undo
		err := a.log.AwaitStable(ctx, max(last, a.m.Visible()))
		for ; err == nil && len(page) > 0; page = page[1:] {
			err = send(page[0])
		}
		return err
	}
	for row := range a.m.rows.All(match) {
		if !slot.Covers(string(req.GetKey()), row.Key) || !selects(row) {
			continue
		}
		letter := describeDeadLetter(row)
		if letter != nil && req.GetAction() != pb.DeadLetterAction_DEAD_LETTER_ACTION_UNSPECIFIED {
			k, err := a.resolve(ctx, row, req.GetAction() == pb.DeadLetterAction_DEAD_LETTER_ACTION_RETRY, selects)
			if err != nil {
				return cmp.Or(flush(), err)
			}
			if last = max(last, k); k == 0 {
				continue
			}
		}
		if letter != nil {
			page = append(page, letter)
		}
		if len(page) == deadLetterPage {
			if err := flush(); err != nil {
				return err
			}
		}
	}
	return flush()
}

// describeDeadLetter returns nil unless row is a dead letter.
func describeDeadLetter(row tables.Row) *pb.DeadLettersResponse {
	if tables.IsOutboxTable(row.Table) {
		if call := nested.DecodeCall(row.Value); call.GetDead() {
			return &pb.DeadLettersResponse{Table: row.Table, Key: []byte(row.Key), Code: call.GetCode(),
				TimeUs: call.GetPostedAt(), Target: call.GetTarget(), Method: call.GetMethod()}
		}
	} else if timer := tables.DecodeTimer(row.Value); timer.GetDead() {
		return &pb.DeadLettersResponse{Table: row.Table, Key: []byte(row.Key), Code: timer.GetCode(),
			TimeUs: timer.GetDueUs(), Attempts: timer.GetAttempts()}
	}
	return nil
}

// resolve orders the retry or the deletion of a dead letter, and returns that entry. It returns 0
// if the row has changed or moved meanwhile.
func (a *ShardAdmin) resolve(
	ctx context.Context, row tables.Row, retry bool, selects func(tables.Row) bool,
) (_ orderstate.OrderNum, err error) {
	next := tables.Row{Table: row.Table, Key: row.Key}
	switch {
	case !retry:
	case tables.IsOutboxTable(row.Table):
		call := nested.DecodeCall(row.Value)
		call.Dead, call.Code, call.Inherited = false, 0, false
		next.Value, err = nested.EncodeCall(call)
	default:
		timer := tables.DecodeTimer(row.Value)
		timer.Dead, timer.Code, timer.Attempts, timer.DueUs = false, 0, 0, a.m.log.Now()
		timer.MaybeFired = false
		next.Value = tables.EncodeTimer(timer)
	}
	if err == nil {
		err = a.log.AwaitWritable(ctx)
	}
	lock := &locks.Request{Method: pb.Admin_DeadLetters_FullMethodName, Keys: []string{row.Key}}
	if err == nil {
		err = a.m.app.locks.Acquire(ctx, lock) // excludes the handlers that can set the timer, and moves
	}
	if err != nil {
		return 0, err
	}
	defer a.m.app.locks.Release(lock)
	if !selects(row) || !bytes.Equal(a.m.rows.Get(row.Table, row.Key), row.Value) {
		return 0, nil
	}
	return a.m.Propose(ctx, &pb.Command{Kind: &pb.Command_Rows{Rows: &pb.RowUpdate{Writes: next.Writes()}}})
}
