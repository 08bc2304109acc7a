package timers

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func TestOverdueEqualsACountOfTheRows(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(1, 2))
	overdue := NewOverdue()
	rows := map[string]*pb.Timer{}

	for now := range int64(2000) {
		key := fmt.Sprint(random.IntN(20))
		var next *pb.Timer
		if random.IntN(3) > 0 {
			next = &pb.Timer{DueUs: now - 10 + random.Int64N(50), Dead: random.IntN(5) == 0}
		}
		row := tables.Row{Table: tables.TimerTable("t"), Key: key, Value: tables.EncodeTimer(next)}
		overdue.Apply(tables.Change{Row: row, Old: tables.EncodeTimer(rows[key])})
		rows[key] = next
		if random.IntN(4) > 0 {
			continue
		}

		want := 0
		for _, timer := range rows {
			if timer != nil && timer.GetDueUs() <= now {
				want++
			}
		}
		if got := overdue.Count(now); got != want {
			t.Fatalf("at %d, %d timers are overdue, want %d", now, got, want)
		}
	}
}
