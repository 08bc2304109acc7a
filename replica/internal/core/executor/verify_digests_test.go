package executor

import (
	"context"
	"fmt"
	"slices"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
)

// digest returns the running sum of m's digests.
func digest(m *Machine) uint64 {
	_, sums := m.Digests.Newest(false, nil)
	return sums[0]
}

// replayAll executes entries as a backup does.
func replayAll(t *testing.T, m *Machine, turns ...Entry) {
	t.Helper()
	for turns = slices.Clone(turns); len(turns) > 0; {
		m.Replay(t.Context(), &turns, func([]Entry) {})
	}
}

// Maps in replies and in error details must encode identically, regardless of iteration order.
func TestRepliesAreMarshaledDeterministically(t *testing.T) {
	t.Parallel()
	many := map[string]any{}
	for i := range 20 {
		many[fmt.Sprint("key", i)] = i
	}
	store := &lineStore{handle: func(ctx context.Context, line string) (any, error) {
		fields, err := structpb.NewStruct(many)
		if err != nil {
			return nil, err
		}
		if line == "reply" {
			return fields, grpc.SetTrailer(ctx, metadata.Pairs("a", "1", "b", "2", "c", "3"))
		}
		st, err := status.New(codes.NotFound, "no such line").WithDetails(fields)
		if err != nil {
			return nil, err
		}
		return nil, st.Err()
	}}
	var first *Machine
	for range 10 {
		m := newMachine(store)
		replayAll(t, m, request(t, 1, "reply"), request(t, 2, "error"))
		if first == nil {
			first = m
		}
		if digest(m) != digest(first) || !slices.Equal(loggedReply(m, 1).Payload, loggedReply(first, 1).Payload) ||
			!proto.Equal(loggedReply(m, 2).Status, loggedReply(first, 2).Status) {
			t.Fatalf("output differs between runs: digests %x and %x", digest(m), digest(first))
		}
	}
	if status.Code(loggedReply(first, 2).Err()) != codes.NotFound {
		t.Errorf("got %v, want NotFound", loggedReply(first, 2).Err())
	}
}

// mismatchedPair returns two machines that have executed n requests. The second fails the requests
// selected by when.
func mismatchedPair(t *testing.T, n int, when func(turn int) bool) (local, remote *Machine) {
	t.Helper()
	machines := [2]*Machine{}
	for i := range machines {
		turn := 0
		m := newMachine(&lineStore{handle: func(context.Context, string) (any, error) {
			turn++
			if i == 1 && when(turn) {
				return nil, status.Error(codes.NotFound, "injected mismatch")
			}
			return nil, nil
		}})
		var turns []Entry
		for k := range n {
			turns = append(turns, request(t, k+1, ""))
		}
		replayAll(t, m, turns...)
		machines[i] = m
	}
	return machines[0], machines[1]
}

// comparison compares the digests of a machine with those that it receives.
type comparison struct {
	*verify.Comparison
	local *Machine
}

func newComparison(local *Machine, joiner bool) *comparison {
	return &comparison{verify.NewComparison(joiner), local}
}

func (c *comparison) FindMismatch() (d *verify.Mismatch) {
	c.local.Digests.Use(func(s *verify.Sums) { d = c.Comparison.FindMismatch(s) })
	return d
}

// compare feeds the digests of remote to c, and returns the mismatch that c finds, or nil.
func compare(t *testing.T, c *comparison, remote *Machine) *verify.Mismatch {
	t.Helper()
	for range 2 {
		if err := c.Receive(remote.Digests.Newest(c.Unlocated != nil, nil)); err != nil {
			t.Fatal(err)
		}
		if d := c.FindMismatch(); d != nil {
			return d
		}
	}
	return nil
}

// A mismatch is reported once, with its order number and method.
func TestComparisonLocatesMismatch(t *testing.T) {
	t.Parallel()
	for _, n := range []int{20, 5000} {
		local, remote := mismatchedPair(t, n, func(turn int) bool { return turn == n-10 })
		c := newComparison(local, false)
		d := compare(t, c, remote)
		if want := orderstate.OrderNum(n - 10 + 1); d == nil || d.First != want || d.Last != want ||
			d.Method != method || d.Detail != "status or metadata" {
			t.Errorf("%d requests: got %+v, want a status mismatch 10 entries before the end", n, d)
		}
		if d := compare(t, c, remote); d != nil || c.Unlocated != nil {
			t.Errorf("second comparison = %+v, want no mismatch", d)
		}
	}
	local, remote := mismatchedPair(t, 20, func(int) bool { return false })
	if d := compare(t, newComparison(local, false), remote); d != nil {
		t.Errorf("comparison of equal replicas = %+v, want nil", d)
	}
}

// The primary executes messages one at a time, a backup in batches, and a joiner from a checkpoint.
func TestStreamDigestsMatchOnAllReplicas(t *testing.T) {
	t.Parallel()
	s := newScript(t, true, broadcast)
	a := s.open(1, "")
	b := s.open(2, "")
	s.send(a, "one")
	joiner, err := s.join(broadcast)
	if err != nil {
		t.Fatal(err)
	}
	joined := len(s.ordered)
	s.send(b, "two")
	s.send(a, "three")
	s.control(b, orderstate.Abort)
	s.input(a, pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE, "")
	for name, tt := range map[string]struct {
		m       *Machine
		ordered []Entry
	}{
		"a backup": {newScript(t, true, broadcast).Machine, s.ordered},
		"a joiner": {joiner.Machine, s.ordered[joined:]},
	} {
		replayAll(t, tt.m, tt.ordered...)
		if digest(tt.m) != digest(s.Machine) || digest(tt.m) == 0 {
			t.Errorf("%s: digest = %x, want the primary's %x", name, digest(tt.m), digest(s.Machine))
		}
		if d := compare(t, newComparison(tt.m, false), s.Machine); d != nil {
			t.Errorf("%s: unexpected mismatch: %+v", name, d)
		}
	}
}

func TestComparisonRejectsInvalidAndDefersFutureDigests(t *testing.T) {
	t.Parallel()
	local, remote := mismatchedPair(t, 3, func(turn int) bool { return turn == 2 })
	c := newComparison(local, false)
	for _, tt := range []struct {
		last orderstate.OrderNum
		sums int
	}{{0, 2}, {3, 5}, {1 << 60, verify.MaxDigests + 1}} {
		if err := c.Receive(tt.last, make([]uint64, tt.sums)); err == nil {
			t.Errorf("Receive accepted %d sums ending at entry %d, want an error", tt.sums, tt.last)
		}
	}
	replayAll(t, remote, request(t, 4, ""), request(t, 5, ""))
	c.Unlocated = new(verify.Mismatch)
	if d := compare(t, c, remote); d != nil {
		t.Errorf("got %+v before the entries were executed locally, want nil", d)
	}
	if err := c.Receive(1<<60, []uint64{1}); err != nil { // must not replace the pending sums
		t.Error(err)
	}
	replayAll(t, local, request(t, 4, ""), request(t, 5, ""))
	if d := c.FindMismatch(); d == nil || d.First != 3 {
		t.Errorf("got %+v, want a mismatch at entry 3", d)
	}
}

// A mismatch older than the retained digests cannot be located exactly.
func TestOldMismatchIsReportedAsRange(t *testing.T) {
	t.Parallel()
	local, remote := mismatchedPair(t, 2*verify.MaxDigests, func(turn int) bool { return turn == 100 })
	c := newComparison(local, false)
	c.Comparison = verify.NewComparisonAfter(50)
	if d := compare(t, c, remote); d == nil || d.First != 51 || d.Last <= 100 || d.Last > verify.MaxDigests+2 ||
		d.Method != "" {
		t.Errorf("got %+v, want a range that starts at 51 and includes 101", d)
	}
	if d := compare(t, newComparison(local, false), remote); d != nil {
		t.Errorf("new comparison = %+v, want the old mismatch ignored", d)
	}
	if d := compare(t, newComparison(local, true), remote); d == nil || d.First != 1 {
		t.Errorf("joiner's comparison = %+v, want a range that starts at 1", d)
	}
}

// A difference in an error's text must not hide a later one in a status code.
func TestComparisonPrefersSignificantMismatch(t *testing.T) {
	t.Parallel()
	failWith := func(text string, second codes.Code) *Machine {
		m := newMachine(&lineStore{handle: func(_ context.Context, line string) (any, error) {
			return nil, status.Error(map[string]codes.Code{"first": codes.NotFound, "second": second}[line], text)
		}})
		replayAll(t, m, request(t, 1, "first"), request(t, 2, "second"))
		return m
	}
	local := failWith("a", codes.Aborted)
	if d := compare(t, newComparison(local, false), failWith("b", codes.Aborted)); d == nil || d.Significant {
		t.Errorf("only error texts differ: got %#v, want an insignificant mismatch", d)
	}
	d := compare(t, newComparison(local, false), failWith("b", codes.Internal))
	if d == nil || !d.Significant || d.First != 3 {
		t.Errorf("error texts and a status code differ: got %#v, want a significant mismatch at entry 3", d)
	}
}
