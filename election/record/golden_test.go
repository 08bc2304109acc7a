package record_test

import (
	"encoding/json"
	"os"
	"reflect"
	"testing"

	"github.com/understudy-rpc/understudy/election/record"
)

// The file has every field of format 1, and must never change.
func TestGoldenRecordIsReadCompletely(t *testing.T) {
	t.Parallel()
	stored, err := os.ReadFile("testdata/format1.json")
	if err != nil {
		t.Fatal(err)
	}
	s := decode(t, string(stored)).State(100, nil)
	if s.Group.ID != 7 || s.Primary.Name != "a" || s.Epoch != 12 || s.Revision != 1100 ||
		s.ShardMap.Owner(record.Slots-1) != "bank.b" {
		t.Errorf("group %+v, primary %v, epoch %d and revision %d differ from the file", s.Group, s.Primary,
			s.Epoch, s.Revision)
	}
	again, err := record.Record{}.Update(99, s) // has only what s holds
	if err != nil {
		t.Fatal(err)
	}
	var got, want any
	if json.Unmarshal(stored, &want) != nil || json.Unmarshal([]byte(again.Encoded()), &got) != nil ||
		!reflect.DeepEqual(got, want) {
		t.Errorf("the decoded record encodes as %.2000s", again.Encoded())
	}
}
