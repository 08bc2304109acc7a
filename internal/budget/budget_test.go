package budget

import (
	"math/rand/v2"
	"testing"
)

const testLimit = 128 << 20

// When all other sessions exhaust their quotas, a new session and the log still get their minimum,
// and the total stays within the limit.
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
			t.Errorf("%d sessions: budget exceeded: free = %d, ClientBytes = %d, LogLimit = %d",
				sessions, free, b.ClientBytes(),
				b.LogLimit())
		}
		if minQuota := testLimit / 16 / (sessions + 9); !b.FitsRequest(0, minQuota) || b.ReplyQuota() < minQuota {
			t.Errorf("%d sessions: new session's quota is below %d: ReplyQuota = %d, Waiting = %d, ClientBytes = %d",
				sessions,
				minQuota, b.ReplyQuota(), b.Waiting.Bytes(), b.ClientBytes())
		}
	}
}

// A single request may exceed the session's quota, provided that it leaves the reserve free.
func TestOneLargeRequestFits(t *testing.T) {
	t.Parallel()
	b := New(testLimit)
	b.Log.Set(testLimit / 8 * 3)
	if !b.FitsRequest(0, testLimit/2) || b.FitsRequest(1, testLimit/2) || b.FitsRequest(0, testLimit/2+1) {
		t.Error("want an over-quota request to fit only if it is alone and leaves the reserve free")
	}
	b.Waiting.Add(testLimit / 2)
	if b.FitsRequest(0, testLimit/2) || !b.FitsRequest(0, testLimit/128) {
		t.Error("after a large request, want a small one to fit and a second large one not to")
	}
}

func TestUnreadOutputDoesNotBlockRequests(t *testing.T) {
	t.Parallel()
	b := New(testLimit)
	b.Streams.Add(10 * testLimit)
	if b.LogLimit() != testLimit/8 || !b.FitsRequest(0, 1<<20) || b.FitsReply(1) || b.ReplyQuota() < 1<<20 {
		t.Errorf("want minimum quotas to remain; LogLimit = %d, ReplyQuota = %d", b.LogLimit(), b.ReplyQuota())
	}
}

func TestSubAccountChargesParent(t *testing.T) {
	t.Parallel()
	b := Unbounded()
	sub := SubAccount(&b.Streams)
	sub.Add(7)
	b.Streams.Add(1)
	sub.Add(-2)
	(*Account)(nil).Add(3)
	if sub.Bytes() != 5 || b.Streams.Bytes() != 6 || b.Used() != 6 || !b.FitsRequest(1<<40, 1<<40) {
		t.Errorf("sub-account, parent, total = %d, %d, %d; want 5, 6, 6", sub.Bytes(), b.Streams.Bytes(), b.Used())
	}
}
