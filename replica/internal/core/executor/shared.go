package executor

import (
	"sync"

	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
)

// Shared guards a value of package verify, which has no locks. Concurrent steps write the digests
// and the checksums while the member reads them.
type Shared[T any] struct {
	mu    sync.Mutex
	value T
}

// Use calls f with exclusive access to the value. f must not block or acquire a lock.
func (s *Shared[T]) Use(f func(*T)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f(&s.value)
}

// Digests is a verify.Sums that is safe for concurrent use.
type Digests struct{ Shared[verify.Sums] }

// Last calls verify.Sums.Last.
func (d *Digests) Last() (k orderstate.OrderNum) {
	d.Use(func(s *verify.Sums) { k = s.Last() })
	return k
}

// Newest calls verify.Sums.Newest.
func (d *Digests) Newest(all bool, into []uint64) (last orderstate.OrderNum, sums []uint64) {
	d.Use(func(s *verify.Sums) { last, sums = s.Newest(all, into) })
	return last, sums
}

// reset continues from the encoded sum at entry k.
func (d *Digests) reset(k orderstate.OrderNum, sum uint64) {
	d.Use(func(s *verify.Sums) { s.Reset(k, verify.DecodeDigest(sum)) })
}

// ChecksumLog is a verify.ChecksumLog that is safe for concurrent use.
type ChecksumLog struct{ Shared[verify.ChecksumLog] }

// Last calls verify.ChecksumLog.Last.
func (c *ChecksumLog) Last() (k orderstate.OrderNum) {
	c.Use(func(l *verify.ChecksumLog) { k = l.Last() })
	return k
}

// Get calls verify.ChecksumLog.Get.
func (c *ChecksumLog) Get(k orderstate.OrderNum) (checksum uint64) {
	c.Use(func(l *verify.ChecksumLog) { checksum = l.Get(k) })
	return checksum
}
