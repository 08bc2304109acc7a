package mover

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A Layout holds the map and the groups' records of the slots. The groups are read at different
// times, so a concurrent mover can make it inconsistent.
type Layout struct {
	Service string
	Map     election.ShardMap // zero if the store has none
	Groups  []*Group          // those of the map first

	drained []string // see Config.Drained
}

// A Group is one group's response to a survey.
type Group struct {
	Name string
	// Err is the reason why the group did not respond. The other fields are then empty.
	Err   error
	Info  *pb.GetShardResponse
	Slots [election.Slots]*pb.Slot // nil if the group has no record of the slot
}

// In returns the slots that are in the given state in g.
func (g *Group) In(state pb.SlotState) (slots []int) {
	for id, s := range g.Slots {
		if s != nil && s.GetState() == state {
			slots = append(slots, id)
		}
	}
	return slots
}

// Owned returns the slots that g serves.
func (g *Group) Owned() []int { return g.In(pb.SlotState_SLOT_STATE_OWNED) }

// Size returns the bytes of keys and values that g has in the slots, if the survey requested sizes.
func (g *Group) Size(slots ...int) (bytes uint64) {
	for _, id := range slots {
		if sizes := g.Info.GetSizes(); id < len(sizes) {
			bytes += sizes[id]
		}
	}
	return bytes
}

// footprint returns the bytes of the state quota that g uses for the slots, if the survey requested
// sizes.
func (g *Group) footprint(slots []int) (bytes uint64) {
	for _, id := range slots {
		if all := g.Info.GetFootprints(); id < len(all) {
			bytes += all[id]
		}
	}
	return bytes
}

// checkRoom returns an error if one of the moves, performed in order, would take its target above
// its state quota.
func (l *Layout) checkRoom(moves []Move) error {
	gained := map[string]int64{}
	for _, move := range moves {
		bytes := int64(l.Group(move.From).footprint(move.Slots))
		gained[move.From] -= bytes
		gained[move.To] += bytes
		if err := checkFits(move.To, l.Group(move.To).Info, uint64(max(gained[move.To], 0))); err != nil {
			return err
		}
	}
	return nil
}

func checkFits(group string, info *pb.GetShardResponse, bytes uint64) error {
	if info == nil || info.FreeBytes == nil || bytes <= info.GetFreeBytes() {
		return nil
	}
	return fmt.Errorf("the slots need %d bytes, but %s has only %d left of its state quota; "+
		"give its replicas more memory, or add a group", bytes, group, info.GetFreeBytes())
}

// Survey reads the map, and then its groups, the additional ones, and any other to which the last
// known move of a slot leads. It fails if the map cannot be read or an additional group does not
// respond. sizes requests the sizes of the slots, which takes time in proportion to the rows.
func (m *Mover) Survey(ctx context.Context, sizes bool, additional ...string) (*Layout, error) {
	return m.survey(ctx, query{sizes: sizes, additional: additional})
}

// A query holds the parameters of a survey.
type query struct {
	sizes      bool
	additional []string
	// all adds the service's other groups in the store, except the drained ones. A map that was
	// rolled back can omit an owner, and a replaced group has no record of it.
	all bool
	// fence makes each group except target fence its installations. A paused mover could otherwise
	// install slots after the survey, with data from a source that has since forgotten the move.
	fence  bool
	target string
}

// survey reads the shard map, and asks groups which slots they have: those in the map, those in
// q.additional and, if q.all is set, all of the service's groups in the store except the drained
// ones. It also asks those to which they have given slots. A group that does not respond has its
// Err set, which fails the survey only if it is in q.additional.
func (m *Mover) survey(ctx context.Context, q query) (*Layout, error) {
	l := &Layout{Service: m.cfg.Service, drained: m.cfg.Drained}
	for _, name := range q.additional {
		if !l.IsShardName(name) {
			return nil, fmt.Errorf("%q is not a group of this service, whose groups are named %s or %[2]s.SHARD",
				name, l.Service)
		}
	}

	if err := m.retry(ctx, func() error {
		ctx, cancel := context.WithTimeout(ctx, requestTimeout)
		defer cancel()
		record, err := m.service.Read(ctx)
		l.Map = record.ShardMap
		return storeError(err)
	}); err != nil {
		return nil, fmt.Errorf("read the shard map: %w", err)
	}

	// The operator has declared these groups drained, that is, emptied of slots, so they need not
	// respond. But a drain ends by removing the group from the map, so one that is still there may
	// own slots.
	for _, name := range l.drained {
		if slices.Contains(l.Map.Groups, name) {
			return nil, fmt.Errorf("%s is in the shard map, so it was not drained and must respond", name)
		}
	}

	names := slices.Concat(l.Map.Groups, q.additional)
	if q.all {
		existing, err := m.listGroups(ctx)
		if err != nil {
			return nil, err
		}
		existing = slices.DeleteFunc(existing, func(name string) bool { return slices.Contains(l.drained, name) })
		names = append(names, existing...)
	}

	// A group may report that it gave a slot to one that the map omits. The next round asks that.
	for ; len(names) > 0; names = l.unsurveyed() {
		var wg sync.WaitGroup
		for _, name := range names {
			if l.Group(name) == nil {
				g := &Group{Name: name}
				l.Groups = append(l.Groups, g)
				wg.Go(func() { g.Err = m.readGroup(ctx, g, q) })
			}
		}
		wg.Wait()
	}

	// The caller needs the groups that it has named.
	for _, name := range q.additional {
		if err := l.Group(name).Err; err != nil {
			return nil, err
		}
	}
	for _, g := range l.Groups {
		// The map may have been rolled back, so its lack of a group does not prove a drain.
		if g.Err != nil && !slices.Contains(l.Map.Groups, g.Name) {
			g.Err = fmt.Errorf("%w; it is not in the shard map, but may own slots: "+
				"start it or, if it was drained, pass --drained %s to understudyctl shards adopt or move",
				g.Err, g.Name)
		}
	}
	return l, nil
}

// readGroup asks the primary of g for its slots, and stores them in g. Measuring their sizes takes
// a scan. With q.fence, every group but q.target also rejects the moves to it that are in progress.
func (m *Mover) readGroup(ctx context.Context, g *Group, q query) error {
	req := &pb.GetShardRequest{Group: g.Name, Sizes: q.sizes, Fence: q.fence && g.Name != q.target}
	timeout := requestTimeout
	if q.sizes {
		timeout = scanTimeout
	}
	err := m.call(ctx, g.Name, timeout, func(ctx context.Context, admin pb.AdminClient) (err error) {
		g.Info, err = admin.GetShard(ctx, req)
		return err
	})
	for _, s := range g.Info.GetSlots() {
		if s.GetId() < election.Slots {
			g.Slots[s.GetId()] = s
		}
	}
	return err
}

// IsShardName reports whether a group of this name can belong to the service.
func (l *Layout) IsShardName(name string) bool {
	return election.ValidName(name) == nil && (name == l.Service || strings.HasPrefix(name, l.Service+"."))
}

// unsurveyed returns the groups that hold slots and are not in l.
func (l *Layout) unsurveyed() (names []string) {
	if slices.ContainsFunc(l.Groups, func(g *Group) bool { return g.Err != nil }) {
		return nil // a group that has not responded may have the later record
	}
	for id := range election.Slots {
		if name := l.Holder(id); l.IsShardName(name) && l.Group(name) == nil && !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	return names
}

// Group returns the named group, or nil.
func (l *Layout) Group(name string) *Group {
	for _, g := range l.Groups {
		if g.Name == name {
			return g
		}
	}
	return nil
}

// latest returns the record of a slot with the highest generation and its group, or nil. The source
// and the target of a move have the same generation. The target's record counts once it has all the
// data.
func (l *Layout) latest(id int) (holder *Group, record *pb.Slot) {
	for _, g := range l.Groups {
		s := g.settled(id)
		isNewer := s.GetGeneration() > record.GetGeneration()
		isTarget := s != nil && s.GetGeneration() == record.GetGeneration() && record.GetTo() == g.Name
		if isNewer || isTarget {
			holder = g
			record = s
		}
	}
	return holder, record
}

// settled returns g's record of a slot, or nil if g has only a partial copy, which proves nothing
// about completed moves.
func (g *Group) settled(id int) *pb.Slot {
	if g.Slots[id].GetState() == pb.SlotState_SLOT_STATE_RECEIVING {
		return nil
	}
	return g.Slots[id]
}

// isSuperseded reports whether the target of a ceded slot is receiving it in a later move.
func (l *Layout) isSuperseded(ceded *pb.Slot) bool {
	target := l.Group(ceded.GetTo())
	if target == nil {
		return false
	}
	s := target.Slots[ceded.GetId()]
	return s.GetState() == pb.SlotState_SLOT_STATE_RECEIVING && s.GetGeneration() > ceded.GetGeneration()
}

// Holder returns the group to which a slot was last given, whether or not it serves the slot. It
// returns "" if neither the groups nor the map know the slot.
//
// It uses the newest record that any group, g, has of the slot. The source of a move first cedes
// the slot (stops serving it), and later drops its data. Both records name the target in To.
func (l *Layout) Holder(id int) string {
	g, record := l.latest(id)
	hasMap := !l.Map.IsZero()
	isCeded := record.GetState() == pb.SlotState_SLOT_STATE_CEDED
	wasDropped := record.GetState() == pb.SlotState_SLOT_STATE_UNSPECIFIED && record.GetTo() != ""

	switch {
	case record == nil && !hasMap:
		return ""
	case record == nil:
		return l.Map.Owner(id)
	case hasMap && slices.Contains(l.drained, record.GetTo()):
		// The operator has since emptied and removed the target, so only the map knows the holder.
		return l.Map.Owner(id)
	case isCeded && l.isSuperseded(record):
		// The target is receiving the slot in a later move, whose source has lost its state. g thus
		// has the newest complete copy.
		return g.Name
	case isCeded, wasDropped:
		// g was the source of the last move, whose target has not reported a complete copy.
		return record.GetTo()
	default:
		return g.Name
	}
}

// Owner returns the group that serves a slot, or nil.
func (l *Layout) Owner(id int) *Group {
	if g, record := l.latest(id); record.GetState() == pb.SlotState_SLOT_STATE_OWNED {
		return g
	}
	return nil
}

// isClaimed reports whether any group serves a slot, or keeps it for the target of a move.
func (l *Layout) isClaimed(id int) bool {
	return slices.ContainsFunc(l.Groups, func(g *Group) bool {
		s := g.Slots[id]
		switch s.GetState() {
		case pb.SlotState_SLOT_STATE_OWNED:
			return true
		case pb.SlotState_SLOT_STATE_CEDED:
			hasMoved := l.wasInstalled(g, s) || slices.Contains(l.drained, s.GetTo())
			return !hasMoved && !l.isStranded(g, id)
		default:
			return false
		}
	})
}

// isStranded reports whether a slot that g has ceded belongs to g again. That happens if g was
// restored to a time during a move that was later reversed, and g then has the only copy.
func (l *Layout) isStranded(g *Group, id int) bool { return l.Holder(id) == g.Name }

// wasInstalled reports whether a group other than source has completed the given move of a slot,
// or a later one.
func (l *Layout) wasInstalled(source *Group, move *pb.Slot) bool {
	return slices.ContainsFunc(l.Groups, func(g *Group) bool {
		return g != source && g.settled(int(move.GetId())).GetGeneration() >= move.GetGeneration()
	})
}

// Unowned returns the slots of a group that it does not serve, and that no move will bring to it.
// Only Adopt can make them available.
func (l *Layout) Unowned(group string) (slots []int) {
	for id := range election.Slots {
		if !l.isClaimed(id) && l.Holder(id) == group {
			slots = append(slots, id)
		}
	}
	return slots
}

// Interrupted returns the moves that have begun and not ended. Their mover may still be running.
func (l *Layout) Interrupted() (moves []Move) {
	for _, g := range l.Groups {
		for _, id := range g.In(pb.SlotState_SLOT_STATE_CEDED) {
			if !l.isStranded(g, id) {
				moves = addMove(moves, g, g.Slots[id].GetTo(), id)
			}
		}
	}
	return moves
}

// addMove adds a slot to the move between two groups.
func addMove(moves []Move, from *Group, to string, id int) []Move {
	i := slices.IndexFunc(moves, func(m Move) bool { return m.From == from.Name && m.To == to })
	if i < 0 {
		i = len(moves)
		moves = append(moves, Move{From: from.Name, To: to})
	}
	moves[i].Slots = append(moves[i].Slots, id)
	moves[i].Bytes += from.Size(id)
	return moves
}

// split divides a move into batches.
func (l *Layout) split(move Move) (batches []Move) {
	from := l.Group(move.From)
	var b *Move
	for _, id := range move.Slots {
		if b == nil || len(b.Slots) == maxBatchSlots || b.Bytes+from.Size(id) > maxBatchBytes {
			batches = append(batches, Move{From: move.From, To: move.To})
			b = &batches[len(batches)-1]
		}
		b.Slots = append(b.Slots, id)
		b.Bytes += from.Size(id)
	}
	return batches
}

// applyTo adds the responding groups to m, and assigns them the slots that they serve.
func (l *Layout) applyTo(m *election.ShardMap) error {
	for _, g := range l.Groups {
		if g.Err != nil {
			continue
		}
		owned := slices.DeleteFunc(g.Owned(), func(id int) bool { return l.Owner(id) != g })
		if err := assign(m, g.Name, owned); err != nil {
			return err
		}
	}
	return nil
}

// addOmitted adds the groups to m that serve slots although l.Map omits them, so that later surveys
// read them.
func (l *Layout) addOmitted(m *election.ShardMap) error {
	for _, g := range l.Groups {
		if slices.Contains(l.Map.Groups, g.Name) || len(g.Owned()) == 0 {
			continue
		}
		if err := assign(m, g.Name, nil); err != nil {
			return err
		}
	}
	return nil
}

// CheckComplete returns an error unless every group has responded.
func (l *Layout) CheckComplete() error {
	var errs []error
	for _, g := range l.Groups {
		errs = append(errs, g.Err)
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("every group must respond: %w", err)
	}
	return nil
}

// CheckSharded returns an error if the store has no map.
func (l *Layout) CheckSharded() error {
	if !l.Map.IsZero() {
		return nil
	}
	return fmt.Errorf("the store has no shard map for %q; run understudyctl shards init", l.Service)
}

func (l *Layout) errNotAShard(g *Group) error {
	if g.Name == l.Service {
		return fmt.Errorf("%s is not a shard yet; run understudyctl shards init", g.Name)
	}
	return fmt.Errorf("%s is not a shard; start its replicas with replica.WithShard", g.Name)
}
