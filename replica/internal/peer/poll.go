package peer

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A Query asks replicas who they are, and what they know about their group.
type Query struct {
	Request *pb.PreVoteRequest
	Timeout time.Duration
	// WaitForReady keeps connecting until the timeout. Otherwise a refused connection ends the
	// request to that replica at once.
	WaitForReady bool
}

// A Result is the response from one address, or the reason why there is none.
type Result struct {
	Response *pb.PreVoteResponse
	Err      error
}

// Poll sends q once to each address, concurrently, and returns the results by address.
func (p *Pool) Poll(ctx context.Context, q Query, addrs ...string) map[string]*Result {
	ctx, cancel := context.WithTimeout(ctx, q.Timeout)
	defer cancel()
	var wg sync.WaitGroup
	results := map[string]*Result{}
	for _, addr := range addrs {
		if results[addr] != nil {
			continue
		}
		r := new(Result)
		results[addr] = r
		wg.Go(func() {
			var client pb.PeerClient
			client, r.Err = p.Client(addr)
			if r.Err == nil {
				r.Response, r.Err = client.PreVote(ctx, q.Request, grpc.WaitForReady(q.WaitForReady))
			}
		})
	}
	wg.Wait()
	return results
}
