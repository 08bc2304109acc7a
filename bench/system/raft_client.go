package system

import (
	"context"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/bench/counter"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
)

// retryingClient is a typical client of a Raft service. It calls the last known leader and tries
// the next server if that one is unreachable, is not the leader or times out. It temporarily skips
// a server that timed out, so that a stopped process does not delay the call repeatedly. Retries
// can execute a call twice.
type retryingClient struct {
	servers []counter.CounterClient
	attempt time.Duration // timeout per attempt
	leader  atomic.Int64  // index of the server to try first
}

// NewRetryingClient returns a client that finds the leader among servers. The timeout applies to
// each attempt.
func NewRetryingClient(servers []counter.CounterClient, timeout time.Duration) counter.CounterClient {
	return &retryingClient{servers: servers, attempt: timeout}
}

const (
	retryBackoff = 2 * time.Millisecond // pause after trying every server
	skipAttempts = 10                   // skip a timed-out server for this many attempt timeouts
)

// Add implements counter.CounterClient.
func (r *retryingClient) Add(
	ctx context.Context, in *counter.AddRequest, opts ...grpc.CallOption,
) (*counter.AddReply, error) {
	var slow int64 // 1 + the index of the server that timed out, or 0
	var since time.Time
	for tried := 1; ; tried++ {
		index := r.leader.Load()
		attempt, cancel := context.WithTimeout(ctx, r.attempt)
		reply, err := r.servers[index].Add(attempt, in, opts...)
		cancel()
		if err == nil || ctx.Err() != nil || !retriable(err) {
			return reply, err
		}
		if status.Code(err) == codes.DeadlineExceeded {
			slow = index + 1
			since = time.Now()
		}
		n := int64(len(r.servers))
		next := (index + 1) % n
		if next+1 == slow && time.Since(since) < skipAttempts*r.attempt {
			next = (next + 1) % n
		}
		r.leader.CompareAndSwap(index, next)
		if tried%len(r.servers) == 0 {
			if err := cli.Pause(ctx, retryBackoff); err != nil {
				return nil, status.FromContextError(err).Err()
			}
		}
	}
}

// retriable reports whether the call might succeed on another server.
func retriable(err error) bool {
	switch status.Code(err) {
	case codes.Unavailable, codes.FailedPrecondition, codes.Aborted, codes.DeadlineExceeded, codes.Canceled:
		return true
	}
	return false
}
