package node

import (
	"testing"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/peer"
)

// Dialing a loopback address cannot show whether a process on another host is alive.
func TestLivenessOfRemoteLoopbackAddressIsUnknown(t *testing.T) {
	t.Parallel()
	local := peer.Result{Response: &pb.PreVoteResponse{GroupName: "g", Replica: "a", Incarnation: 2}}
	for _, addr := range []string{"127.0.0.1:1", "[::1]:1", "localhost:1", "0.0.0.0:1", "[::]:1", "no address"} {
		r := election.Replica{Member: election.Member{Name: "a", Incarnation: 1}, PeerAddr: addr, Host: "another"}
		if got := toResponse("g", r, local); got.IsAlive() || got.HasStopped() || got.Inconclusive() == nil {
			t.Errorf("the poll of %s returned %+v, want an error", addr, got)
		}
	}
	if hostID() == "" {
		t.Error("hostID is empty")
	}
}
