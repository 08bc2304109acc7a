package schema

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/apipb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

var carriedRows = map[string]proto.Message{
	"a": new(apipb.Api), "b": new(structpb.Struct), "c": new(timestamppb.Timestamp),
}

// randomRelease returns a release with some of carriedRows and perhaps a method, and its names.
func randomRelease(random *rand.Rand) (release *pb.Schema, names string) {
	declared := map[string]protoreflect.MessageType{}
	for _, name := range slices.Sorted(maps.Keys(carriedRows)) {
		if random.IntN(3) > 0 {
			declared[name] = carriedRows[name].ProtoReflect().Type()
			names += name
		}
	}

	release = Describe(declared)
	if random.IntN(2) == 0 {
		release.Methods = []*pb.MethodOptions{{Method: "/s/M"}}
		names += "M"
	}
	return release, names
}

// The model remembers the names of each primary, and the tables to which one has written.
func TestReleaseMayLackRowsExactlyIfItHasBeenThePrimary(t *testing.T) {
	t.Parallel()
	for seed := range uint64(100) {
		random := rand.New(rand.NewPCG(seed, 0))
		first, names := randomRelease(random)
		record := New(first)
		hasRun := map[string]bool{names: true}
		hasRows := map[string]bool{}
		marked := func() *pb.Schema { return MarkRows(record, func(table string) bool { return hasRows[table] }) }

		for step := range 12 {
			release, names := randomRelease(random)
			lacksRows := false
			for table := range hasRows {
				lacksRows = lacksRows || !HasTable(release, table)
			}
			at := fmt.Sprintf("seed %d, step %d, release %q", seed, step, names)
			if isRefused := Check(marked(), release) != nil; isRefused != (lacksRows && !hasRun[names]) {
				t.Fatalf("%s: refused is %v after %v, with rows in %v", at, isRefused, hasRun, hasRows)
			} else if isRefused {
				continue
			}

			takeOver := func() *pb.Schema { return Merge(record, Remember(record, Carry(marked(), release))) }
			record = takeOver()
			hasRun[names] = true
			if !proto.Equal(takeOver(), record) {
				t.Fatalf("%s: a failover changes the record", at)
			}
			for table := range hasRows {
				if row := rowTypes(record)[table]; row == nil || row.Fields().Len() == 0 {
					t.Fatalf("%s: the record cannot decode table %s", at, table)
				}
			}

			if declared := release.GetTables(); len(declared) > 0 && random.IntN(3) == 0 {
				hasRows[declared[random.IntN(len(declared))].GetName()] = true
			}
		}
	}
}

// A build of an earlier protocol would stop at the unknown field that marks a view's layout.
func TestEarlierProtocolStoresNoLayoutOfAView(t *testing.T) {
	t.Parallel()
	release := &pb.Schema{IndexLayouts: []*pb.IndexLayout{{Table: "view", Computed: true}, {Table: "index"}}}
	stored := BeforeCarryProtocol(release).GetIndexLayouts()
	if len(stored) != 1 || stored[0].GetTable() != "index" || release.IndexLayouts[0].GetTable() != "view" {
		t.Errorf("the record has the layouts %v, and the release %v", stored, release.IndexLayouts)
	}
}
