package node

import (
	"testing"

	"github.com/understudy-rpc/understudy/election"
)

// Dialing a loopback address cannot show whether a process on another host is alive.
func TestLivenessOfRemoteLoopbackAddressIsUnknown(t *testing.T) {
	t.Parallel()
	in := &incarnation{}
	for _, addr := range []string{"127.0.0.1:1", "[::1]:1", "localhost:1", "0.0.0.0:1", "[::]:1", "no address"} {
		alive, probeErr := in.probeNameHolder(election.Replica{Member: election.Member{Name: "a", Incarnation: 1},
			PeerAddr: addr, Host: "another"})
		if alive || probeErr == nil {
			t.Errorf("probeNameHolder(%s) = %v, %v; want false and an error", addr, alive, probeErr)
		}
	}
	if hostID() == "" {
		t.Error("hostID is empty")
	}
}
