package mover

import (
	"errors"
	"fmt"
	"testing"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const (
	dropped   = pb.SlotState_SLOT_STATE_UNSPECIFIED
	owned     = pb.SlotState_SLOT_STATE_OWNED
	ceded     = pb.SlotState_SLOT_STATE_CEDED
	receiving = pb.SlotState_SLOT_STATE_RECEIVING
	suspended = pb.SlotState_SLOT_STATE_SUSPENDED
)

// newLayout returns groups s.0, s.1 and so on, which own consecutive ranges of the given lengths.
func newLayout(counts ...int) *Layout {
	l := &Layout{Service: "s", Map: election.ShardMap{Version: 1}}
	for i, n := range counts {
		g := &Group{Name: fmt.Sprint("s.", i), Info: &pb.GetShardResponse{Sharded: true, HasTables: true}}
		for range n {
			s := &pb.Slot{Id: uint32(len(l.Map.Owners)), Generation: 1, State: owned}
			g.Slots[s.Id], g.Info.Slots, l.Map.Owners = s, append(g.Info.Slots, s), append(l.Map.Owners, uint8(i))
		}
		l.Groups, l.Map.Groups = append(l.Groups, g), append(l.Map.Groups, g.Name)
	}
	return l
}

func TestBalanceMovesAsFewSlotsAsPossible(t *testing.T) {
	for _, c := range []struct {
		counts []int
		drain  []string
		want   string
	}{
		{[]int{4096, 0, 0}, nil, "s.0>s.1:1365 s.0>s.2:1365 "},
		{[]int{1365, 1366, 1365}, nil, ""},
		{[]int{1024, 1024, 1024, 1024}, []string{"s.0", "s.3"}, "s.0>s.1:1024 s.3>s.2:1024 "},
		{[]int{96, 3000, 1000}, []string{"s.0"}, "s.0>s.2:96 "},
	} {
		moves, err := Balance(c.drain...)(newLayout(c.counts...))
		got := ""
		for _, m := range moves {
			got += fmt.Sprintf("%s>%s:%d ", m.From, m.To, len(m.Slots))
		}
		if got != c.want || err != nil {
			t.Errorf("Balance(%q) of %v = %q, %v; want %q", c.drain, c.counts, got, err, c.want)
		}
	}
	if _, err := Balance("s.0")(newLayout(4096)); err == nil {
		t.Error("drained the only group")
	}
	l := newLayout(4096, 0)
	l.Groups[1].Err = errors.New("down")
	if _, err := Balance()(l); err == nil {
		t.Error("balanced although a group did not respond")
	}
}

func TestBatchesAreBounded(t *testing.T) {
	l := newLayout(4096, 0)
	l.Groups[0].Info.Sizes = []uint64{1, 2 * maxBatchBytes, maxBatchBytes / 2, maxBatchBytes / 2, 1}
	moves, _ := Balance("s.0")(l)
	var got []int
	for _, b := range l.split(moves[0])[:4] {
		got = append(got, len(b.Slots))
	}
	if fmt.Sprint(got) != "[1 1 2 64]" {
		t.Errorf("the batches have %v slots", got)
	}
}

// Adopt may give a slot only to the group that Unowned names.
func TestOnlyTheLastHolderMayAdoptASlot(t *testing.T) {
	record := func(generation uint64, state pb.SlotState) *pb.Slot {
		s := &pb.Slot{Generation: generation, State: state}
		if state == ceded || state == dropped {
			s.To = "s.1"
		}
		return s
	}
	for name, c := range map[string]struct {
		a, b *pb.Slot
		want string
	}{
		"replaced":              {nil, nil, "s.0"},
		"restored":              {record(1, suspended), nil, "s.0"},
		"restored after a move": {record(1, suspended), record(2, owned), ""},
		"both restored":         {record(1, suspended), record(2, suspended), "s.1"},
		"target replaced":       {record(2, dropped), nil, "s.1"},
		"moving":                {record(2, ceded), record(2, receiving), ""},
		"ceded, target empty":   {record(2, ceded), nil, ""},
	} {
		l := newLayout(4096, 0)
		l.Groups[0].Slots[0], l.Groups[1].Slots[0] = c.a, c.b
		got := ""
		for _, g := range l.Groups {
			if len(l.Unowned(g.Name)) > 0 {
				got += g.Name
			}
		}
		if got != c.want {
			t.Errorf("%s: the slot may be adopted by %q, want %q", name, got, c.want)
		}
	}
}

// The source s.0 was restored to a time during a move, and its later records are lost. It has the
// only copy of the slot, so a mover must neither drop that nor wait for the target.
func TestOutdatedMoveLeavesTheSlotForAdoption(t *testing.T) {
	for name, c := range map[string]struct {
		target     *pb.Slot
		isOutdated bool
	}{
		"receives that move":     {&pb.Slot{Generation: 2, State: receiving}, false},
		"receives a second move": {&pb.Slot{Generation: 4, State: receiving}, true},
	} {
		l := newLayout(4096, 0)
		l.Groups[0].Slots[0] = &pb.Slot{Generation: 2, State: ceded, To: "s.1"}
		l.Groups[1].Slots[0] = c.target
		moves := l.Interrupted()
		unowned := l.Unowned("s.0")
		if (len(moves) == 0) != c.isOutdated || (len(unowned) == 1) != c.isOutdated {
			t.Errorf("%s: a mover resumes %v, and the source may adopt %v", name, moves, unowned)
		}
	}
}

func TestMapIsRebuiltOnlyFromAllSlots(t *testing.T) {
	l := newLayout(100, 3996)
	want := l.Map
	l.Map = election.ShardMap{}
	if got, err := l.firstMap(); !got.Equal(want) || err != nil {
		t.Errorf("the rebuilt map differs: %v", err)
	}
	l.Groups = l.Groups[1:]
	if _, err := l.firstMap(); err == nil {
		t.Error("rebuilt the map without one group")
	}
}
