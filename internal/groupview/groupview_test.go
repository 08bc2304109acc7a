package groupview

import (
	"reflect"
	"testing"

	"github.com/understudy-rpc/understudy/election"
)

// The field names of election.State are part of the wire format.
func TestFieldNamesAreStable(t *testing.T) {
	t.Parallel()
	got, err := Unmarshal([]byte(`{"Group": {"id": "1", "protocol": 2, "replaces": "f", "recovered": true},
		"Primary": {"name": "a", "incarnation": "3"}, "Epoch": 4, "InSyncRevision": 5,
		"InSync": [{"name": "a", "incarnation": "3"}],
		"Replicas": [{"name": "a", "incarnation": "3", "addr": "a:1", "recoveredFrom": "6"}]}`), 7)
	a := election.Member{Name: "a", Incarnation: 3}
	want := election.State{Revision: 7, Group: election.Group{ID: 1, Protocol: 2, Replaces: "f", Recovered: true},
		Primary: a, Epoch: 4, InSyncRevision: 5, InSync: []election.Member{a},
		Replicas: []election.Replica{{Member: a, Addr: "a:1", RecoveredFrom: 6}}}
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, %v; want %+v", got, err, want)
	}
}

func TestMalformedRecordsAreRejected(t *testing.T) {
	t.Parallel()
	for _, record := range []string{``, `[]`, `{"StoreError": "x"}`, `{"Replicas": [{"Name": "seed/1"}]}`} {
		if _, err := Unmarshal([]byte(record), 1); err == nil {
			t.Errorf("%q was accepted", record)
		}
	}
}
