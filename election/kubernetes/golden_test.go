package kubernetes

import (
	"encoding/json"
	"math"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
)

// The file has a group's ConfigMap, and must never change.
func TestGoldenConfigMapIsReadable(t *testing.T) {
	t.Parallel()
	var object configMap
	stored, err := os.ReadFile("testdata/format1.json")
	if err == nil {
		err = json.Unmarshal(stored, &object)
	}
	if err != nil {
		t.Fatal(err)
	}
	c, err := decodeContents(object)
	if err != nil {
		t.Fatal(err)
	}
	want := election.Replica{Member: election.Member{Name: "a", Incarnation: math.MaxUint64}, Addr: "a:1",
		PeerAddr: "a:2", Host: "machine", RecoveredFrom: 3, Passive: true, Versions: "2,1", Durability: "sync",
		Protocol: 1, Proof: record.Proof{Holder: "a", Group: 7, Epoch: 12, OrderNum: 40}}
	if s := c.export().State(); s.Group.ID != 7 || s.Primary != want.Member || s.Revision != 15 ||
		!slices.Equal(c.entries, []entry{{want, "t", 11, 2 * time.Second}}) || object.Name != configMapName("bank") {
		t.Errorf("got %+v with %+v, want group 7 with the primary %+v", s, c.entries, want)
	}
}
