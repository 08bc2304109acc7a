package executor

import (
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/replica/internal/quota"
)

func TestSecondRunWaitsForSpaceOnlyAfterSideEffect(t *testing.T) {
	for hasEffects, want := range map[bool]codes.Code{false: codes.Unavailable, true: codes.OK} {
		synctest.Test(t, func(t *testing.T) {
			const limit = 1 << 20
			m := newMachine(new(lineStore))
			m.SetStateQuota(limit)
			others := m.NewReservation()
			others.reserve(2 * limit)
			defer time.AfterFunc(time.Minute, others.Free).Stop()

			e := request(t, 1, "")
			r := &primaryRun{t: m.NewTurn(&e.Logged), hasEffects: hasEffects}
			r.t.entry.Quota = uint8(m.usage().Decide(quota.Call{History: new(quota.History)}))
			r.info.Retry = true
			r.env.Tx = m.rows.Begin(m.Protocol(), nil)
			r.env.Tx.PutRow(tables.Row{Table: tables.GroupTimers, Key: "row", Value: make([]byte, 1000)})

			r.admitWrites(t.Context())
			if err := r.env.Tx.Err(); status.Code(err) != want {
				t.Errorf("hasEffects = %v: the transaction has error %v, want %v", hasEffects, err, want)
			}
		})
	}
}
