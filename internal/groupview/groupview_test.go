package groupview

import (
	"reflect"
	"testing"

	"github.com/understudy-rpc/understudy/election"
)

// The field names of election.State are part of the wire format.
func TestFieldNamesAreStable(t *testing.T) {
	t.Parallel()
	got, err := Unmarshal([]byte(`{"Group": {"ID": 1, "Protocol": 2, "Replaces": "f", "Recovered": true},
		"Primary": {"Name": "a", "Incarnation": 3}, "Epoch": 4, "InSyncRevision": 5,
		"InSync": [{"Name": "a", "Incarnation": 3}],
		"Replicas": [{"Name": "a", "Incarnation": 3, "Addr": "a:1", "RecoveredFrom": 6}]}`), 7)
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
