package tables

import (
	"math/rand/v2"
	"testing"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func TestPeekTimerAgreesWithDecodeTimer(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 0))
	for range 50_000 {
		value := EncodeTimer(&pb.Timer{
			DueUs: int64(random.Uint64()) >> random.IntN(64), Keys: make([][]byte, random.IntN(3)),
			Id: random.Uint64N(2), Attempts: random.Uint32N(3), Dead: random.IntN(2) == 0, SetUs: 1 + random.Int64(),
		})
		for range random.IntN(3) {
			value[random.IntN(len(value))] = byte(random.Uint32())
		}

		timer := DecodeTimer(value)
		want := TimerState{DueUs: timer.GetDueUs(), Attempts: timer.GetAttempts(), IsDead: timer.GetDead()}
		if got := PeekTimer(value); got != want {
			t.Fatalf("PeekTimer(%x) = %+v, want %+v", value, got, want)
		}
	}
}
