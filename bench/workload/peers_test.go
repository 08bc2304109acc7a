package workload

import (
	"testing"

	"github.com/understudy-rpc/understudy/bench/system"
)

func checkPeer(t *testing.T, name string) {
	t.Helper()
	all := runBriefly(t, Peers, "-rounds 1 -window 20ms -systems "+name)
	for _, quantity := range []string{"p50_ms", "cpu_us", "calls_per_s"} {
		if figure := name + "_" + quantity; all.get(figure) <= 0 {
			t.Errorf("%s is not positive:\n%s", figure, all.text)
		}
	}
}

func TestPeersMeasuresUnderstudy(t *testing.T) { checkPeer(t, "sync") }

func TestPeersMeasuresRestate(t *testing.T) {
	if _, _, err := system.FindRestate(); err != nil {
		t.Skip(err)
	}
	checkPeer(t, "restate")
}
