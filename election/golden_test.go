package election

import (
	"encoding/json"
	"math"
	"os"
	"slices"
	"testing"

	"github.com/understudy-rpc/understudy/election/record"
)

// The file has a group's keys in etcd, and must never change.
func TestGoldenKeysAreReadable(t *testing.T) {
	t.Parallel()
	var values map[string]string
	stored, err := os.ReadFile("testdata/format1.json")
	if err == nil {
		err = json.Unmarshal(stored, &values)
	}
	if err != nil {
		t.Fatal(err)
	}
	all := entries{}
	for key, value := range values {
		all[key] = entry{value: value}
	}
	want := Replica{Member: Member{Name: "a", Incarnation: math.MaxUint64}, Addr: "a:1",
		PeerAddr: "a:2", Host: "machine", RecoveredFrom: 3, Passive: true, Versions: "2,1", Durability: "sync",
		Protocol: 1, Proof: record.Proof{Holder: "a", Group: 7, Epoch: 12, OrderNum: 40}}
	c, ignored, err := keysOf(DefaultPrefix, "bank").decode(all, 15)
	if s := c.State(); err != nil || ignored != nil || s.Group.ID != 7 || s.Primary != want.Member ||
		!slices.Equal(s.Replicas, []Replica{want}) {
		t.Errorf("decode = %+v, %v, %v; want group 7 with the primary %+v", s, ignored, err, want)
	}
}
