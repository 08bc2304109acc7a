// Package deadletter lists, retries and discards dead letters at the primary: the timers and
// one-way calls that have failed for good.
//
// A dead letter is a row. [Process] selects the rows. For each that an operator retries or
// discards, resolve locks the key and proposes a RowUpdate, which package executor applies on every
// replica.
package deadletter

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
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/locks"
	"github.com/understudy-rpc/understudy/replica/internal/nested"
)

// pageSize is how many dead letters become durable together.
const pageSize = 256

// Process implements Admin.DeadLetters. ctx must be derived from pr.Ctx.
func Process(
	ctx context.Context, pr *member.Primary, req *pb.DeadLettersRequest, send func(*pb.DeadLettersResponse) error,
) error {
	m := pr.Member().Executor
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
		return row.IsIn(m.Rows().Owned())
	}
	var last orderstate.OrderNum
	var page []*pb.DeadLettersResponse
	flush := func() error { // reports nothing that a failover can undo
		err := pr.AwaitStable(ctx, max(last, m.Visible()))
		for ; err == nil && len(page) > 0; page = page[1:] {
			err = send(page[0])
		}
		return err
	}
	for row := range m.Rows().All(match) {
		if !slot.Covers(string(req.GetKey()), row.Key) || !selects(row) {
			continue
		}
		letter := describe(row)
		if letter != nil && req.GetAction() != pb.DeadLetterAction_DEAD_LETTER_ACTION_UNSPECIFIED {
			k, err := resolve(ctx, pr, row, req.GetAction() == pb.DeadLetterAction_DEAD_LETTER_ACTION_RETRY, selects)
			if err != nil {
				return cmp.Or(flush(), err)
			}
			if k == 0 {
				continue
			}
			last = max(last, k)
		}
		if letter != nil {
			page = append(page, letter)
		}
		if len(page) == pageSize {
			if err := flush(); err != nil {
				return err
			}
		}
	}
	return flush()
}

// describe returns nil unless row is a dead letter.
func describe(row tables.Row) *pb.DeadLettersResponse {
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
func resolve(
	ctx context.Context, pr *member.Primary, row tables.Row, retry bool, selects func(tables.Row) bool,
) (_ orderstate.OrderNum, err error) {
	m := pr.Member().Executor
	next := tables.Row{Table: row.Table, Key: row.Key}
	switch {
	case !retry:
	case tables.IsOutboxTable(row.Table):
		call := nested.DecodeCall(row.Value)
		call.Dead = false
		call.Code = 0
		call.Inherited = false
		next.Value, err = nested.EncodeCall(call)
	default:
		timer := tables.DecodeTimer(row.Value)
		timer.Dead = false
		timer.Code = 0
		timer.Attempts = 0
		timer.DueUs = pr.Member().Now()
		timer.SetUs = timer.GetDueUs() // otherwise an earlier step of the time would extend a lease
		timer.MaybeFired = false
		next.Value = tables.EncodeTimer(timer)
	}
	if err == nil {
		err = pr.AwaitWritable(ctx)
	}
	lock := &locks.Request{Method: pb.Admin_DeadLetters_FullMethodName, Keys: []string{row.Key}}
	if err == nil {
		err = m.App().Locks().Acquire(ctx, lock) // excludes the handlers that can set the timer, and moves
	}
	if err != nil {
		return 0, err
	}
	defer m.App().Locks().Free(lock)
	if !selects(row) || !bytes.Equal(m.Rows().Get(row.Table, row.Key), row.Value) {
		return 0, nil
	}
	return pr.Propose(ctx, &pb.Command{Kind: &pb.Command_Rows{Rows: &pb.RowUpdate{Writes: next.Writes()}}})
}
