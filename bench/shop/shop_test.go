package shop

import (
	"bytes"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/understudytest"
)

// A comparison is fair only if the stores do the same work. Each is the oracle of the others.
func TestStoresGiveTheSameReceiptsAlsoAfterASnapshot(t *testing.T) {
	const customers = MinRows / RowsPerCustomer
	initial := &LoadRequest{To: customers}
	tables := tableStore{understudytest.Context(t, Declarations...)}
	load(tables, initial)
	states := []*State{NewMaps(), NewMemDB()}
	for _, s := range states {
		s.Load(initial)
	}

	for n := range uint64(3000) {
		want := place(tables, NthRequest(n, customers))
		for i, s := range states {
			if got := s.Place(NthRequest(n, customers)); !proto.Equal(got, want) {
				t.Fatalf("call %d: store %d has returned %v, want %v", n, i, got, want)
			}
			if n == 1000 {
				saveAndRestore(t, s)
			}
		}
	}
}

func saveAndRestore(t *testing.T, s *State) {
	t.Helper()
	write, err := s.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	s.Place(NthRequest(0, 1)) // the snapshot must not have this call

	var snapshot bytes.Buffer
	if err := write(&snapshot); err != nil {
		t.Fatal(err)
	}
	if err := s.Restore(&snapshot); err != nil {
		t.Fatal(err)
	}
}
