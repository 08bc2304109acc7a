package budget

import (
	"math/rand/v2"
	"testing"
)

const testLimit = 128 << 20

// However greedy many sessions are, with what waits and with what is kept for their clients, who
// comes last has something, the log has its part, and all together keep the bound.
func TestNewSessionGetsMinimumQuota(t *testing.T) {
	t.Parallel()
	for _, sessions := range []int{1, 8, 100, 1000} {
		b, rng := New(testLimit), rand.New(rand.NewPCG(1, uint64(sessions)))
		b.SetSessions(sessions + 1)
		waiting, kept := make([]int, sessions), make([]int, sessions)
		for range 200 * sessions {
			s, size := rng.IntN(sessions), 1<<rng.IntN(27)
			if b.FitsRequest(waiting[s], size) {
				waiting[s] += size
				b.Waiting.Add(size)
			}
			if kept[s]+size <= b.ReplyQuota() {
				kept[s] += size
				b.Replies.Add(size)
			}
		}
		if free := testLimit - b.Used(); free <= 0 || b.ClientBytes() > testLimit/2 || b.LogLimit() < testLimit/8 {
			t.Errorf("%d sessions leave %d, with %d for clients, and %d for the log", sessions, free, b.ClientBytes(),
				b.LogLimit())
		}
		if minQuota := testLimit / 16 / (sessions + 9); !b.FitsRequest(0, minQuota) || b.ReplyQuota() < minQuota {
			t.Errorf("beside %d sessions another one has less than %d, or %d: %d wait, %d are kept", sessions,
				minQuota, b.ReplyQuota(), b.Waiting.Bytes(), b.ClientBytes())
		}
	}
}

// One message of the greatest size fits while little is taken, and leaves room for others.
func TestOneLargeRequestFits(t *testing.T) {
	t.Parallel()
	b := New(testLimit)
	b.Log.Set(testLimit / 8 * 3)
	if !b.FitsRequest(0, testLimit/2) || b.FitsRequest(1, testLimit/2) || b.FitsRequest(0, testLimit/2+1) {
		t.Error("one that leaves an eighth may be larger than a share, and no other")
	}
	b.Waiting.Add(testLimit / 2)
	if b.FitsRequest(0, testLimit/2) || !b.FitsRequest(0, testLimit/128) {
		t.Error("beside it another one fits, and not another one like it")
	}
}

// Whatever handlers have said to clients that don't read, requests may come, and be ordered.
func TestUnreadOutputDoesNotBlockRequests(t *testing.T) {
	t.Parallel()
	b := New(testLimit)
	b.Streams.Add(10 * testLimit)
	if b.LogLimit() != testLimit/8 || !b.FitsRequest(0, 1<<20) || b.FitsReply(1) || b.ReplyQuota() < 1<<20 {
		t.Errorf("the log may have %d, a client %d", b.LogLimit(), b.ReplyQuota())
	}
}

// Timers can't give way. However many there are, half of the bound is for others, with their
// shares.
func TestTimersCountForAtMostHalfOfLimit(t *testing.T) {
	t.Parallel()
	b := New(testLimit)
	b.Timers.Add(testLimit / 4)
	if b.Used() != testLimit/4 || b.LogLimit() != testLimit/8*3 || b.FitsRequest(0, testLimit/8*5+1) || !b.FitsRequest(0, testLimit/8*5) {
		t.Errorf("beside a quarter the log may have %d", b.LogLimit())
	}
	b.Timers.Add(10 * testLimit)
	if b.LogLimit() != testLimit/8 || !b.FitsRequest(0, testLimit/8*3) || b.FitsRequest(0, testLimit/2) || b.ReplyQuota() < testLimit/16 {
		t.Errorf("beside more than all, the log may have %d, and a client %d", b.LogLimit(), b.ReplyQuota())
	}
}

// What counts for an account within another one counts for both, and for nil nowhere.
func TestSubAccountChargesParent(t *testing.T) {
	t.Parallel()
	b := Unbounded()
	sub := SubAccount(&b.Streams)
	sub.Add(7)
	b.Streams.Add(1)
	sub.Add(-2)
	(*Account)(nil).Add(3)
	if sub.Bytes() != 5 || b.Streams.Bytes() != 6 || b.Used() != 6 || !b.FitsRequest(1<<40, 1<<40) {
		t.Errorf("%d, %d, %d", sub.Bytes(), b.Streams.Bytes(), b.Used())
	}
}
