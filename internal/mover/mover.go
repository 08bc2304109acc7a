// Package mover assigns the slots of a sharded service to its groups, and moves them.
//
// A Mover keeps no state: it reads the groups' records of the slots before it acts, and every step
// names the generation that it expects. It may therefore crash at any point, or run concurrently
// with another Mover. Any later operation first completes the moves that were interrupted.
//
// A move takes four steps. The source cedes the slots, the target installs their data, the map
// is updated, and the source drops the data. It never goes back: a timeout does not prove that the
// target has not installed the slots, and a restore can make the target forget a refusal. If the
// target runs out of space, the move stays interrupted until it has some.
//
// The package uses these terms:
//
//   - A record is what one group knows of one slot: its state and its generation, a version number
//     that each move increases. The records decide who serves a slot; the map is only a hint.
//   - A ceded slot is one that its source no longer serves, but keeps unchanged for the target.
//   - A survey reads the map and the groups' records. Its result is a [Layout].
//   - The owner of a slot serves it. Its holder is the group to which it was last given, which may
//     still wait for the data, or may have been restored.
//   - A restored group suspends its slots, because they may have moved since its snapshot. An
//     [Adoption] lets it serve those that no other group has.
//   - The install token is a target's fencing token. The target refuses data with an earlier one.
package mover

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/format"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const (
	// DefaultRetryTimeout is the default of Config.RetryTimeout.
	DefaultRetryTimeout = 30 * time.Second
	// The slots of a batch pause together. A larger slot is a batch of its own.
	maxBatchBytes = 1 << 20
	maxBatchSlots = 64
	// requestTimeout limits one attempt of a request. It is short, because the calls of a batch
	// queue while CedeSlots waits for running handlers. See also callExclusive.
	requestTimeout = 2 * time.Second
	// scanTimeout limits an attempt that reads all rows. See also watchTransfer.
	scanTimeout = 10 * time.Second
	// retryInterval is the delay between attempts.
	retryInterval = 20 * time.Millisecond
	// maxConflicts is how often in succession an operation starts over without having moved a slot.
	maxConflicts = 20
	// maxChunkSize limits a received chunk, in bytes.
	maxChunkSize = 64 << 20
)

// Config configures a Mover.
type Config struct {
	Service string
	Store   election.Store
	// Dial returns a connection to a replica's peer address, without blocking.
	Dial func(election.Replica) (*grpc.ClientConn, error)
	// RetryTimeout is how long a request to a group or the store is retried.
	RetryTimeout time.Duration
	// Drained lists groups that have left the map and own no slots, so that they need not respond.
	Drained []string
	// UnsentCalls is what Adopt does with the calls of Adoption.Unsent. The default is to refuse.
	UnsentCalls UnsentCalls
	// OnMoved, if not nil, is called after each batch. remaining counts the slots still to be
	// moved.
	OnMoved func(batch Move, remaining int)
}

// A Mover manages the slots of one service. Its operations must not be called concurrently.
type Mover struct {
	cfg     Config
	service election.Election

	mu        sync.Mutex // guards the fields below
	primaries map[string]*grpc.ClientConn
	dialed    map[string]election.Member // by group, the primary that was dialed last
}

// New returns a Mover, which the caller must close.
func New(cfg Config) *Mover {
	cfg.RetryTimeout = cmp.Or(cfg.RetryTimeout, DefaultRetryTimeout)
	return &Mover{cfg: cfg, service: cfg.Store.Open(cfg.Service, election.Config{}),
		primaries: map[string]*grpc.ClientConn{}, dialed: map[string]election.Member{}}
}

// Close closes the connections to the replicas.
func (m *Mover) Close() {
	for _, conn := range m.primaries {
		_ = conn.Close()
	}
}

// A Move takes slots from one group to another.
type Move struct {
	From, To string
	Slots    []int  // ascending
	Bytes    uint64 // of the slots' keys and values
}

// A Planner returns the moves that achieve a goal, given a layout in which no slot is moving.
type Planner func(*Layout) ([]Move, error)

// errConflict means that a group's records have changed since the layout was read.
var errConflict = errors.New("the slots were changed concurrently; is another mover running?")

// noSpaceError wraps the error of a target that has no space for the slots.
type noSpaceError struct{ error }

func isNoSpace(err error) bool { return errors.As(err, new(noSpaceError)) }

// Run completes interrupted moves, and then performs those of plan until it returns none. It adds
// the given groups to the map, and leaves the map in agreement with the groups. plan may be nil.
//
// An interrupted move whose target has no space holds up neither the other moves nor plan, because
// they may free that space. Run fails if such a move remains.
func (m *Mover) Run(ctx context.Context, plan Planner, groups ...string) error {
	for conflicts := 0; ; {
		l, err := m.Survey(ctx, true, groups...)
		if err != nil {
			return err
		}

		// Only rounds without progress count, so that two movers cannot obstruct each other
		// forever, and a long run does not fail for occasional conflicts.
		moved, err := m.step(ctx, l, plan)
		if moved > 0 {
			conflicts = 0
		}
		conflicts++

		// A conflict only means that l is outdated, which the next survey corrects.
		isDone := err == nil && moved == 0
		hasFailed := err != nil && !errors.Is(err, errConflict)
		if isDone || hasFailed || conflicts > maxConflicts {
			return err
		}
		if err != nil {
			sleep(ctx, time.Duration(conflicts)*retryInterval)
		}
	}
}

// Preview returns the moves with which Run would begin, and whether they are interrupted ones.
func (m *Mover) Preview(ctx context.Context, plan Planner, groups ...string) (_ []Move, interrupted bool, _ error) {
	l, err := m.Survey(ctx, true, groups...)
	if err != nil {
		return nil, false, err
	}
	return l.nextMoves(plan)
}

// nextMoves returns the interrupted moves, or those of plan if there are none. The interrupted ones
// go first, because their slots may be unavailable.
func (l *Layout) nextMoves(plan Planner) (moves []Move, interrupted bool, err error) {
	if err := l.CheckSharded(); err != nil {
		return nil, false, err
	}
	for _, g := range l.Groups {
		if g.Err == nil && !g.Info.GetSharded() {
			return nil, false, l.errNotAShard(g)
		}
	}

	moves = l.Interrupted()
	if len(moves) > 0 || plan == nil {
		return moves, len(moves) > 0, nil
	}
	moves, err = l.plannedMoves(plan)
	return moves, false, err
}

func (l *Layout) plannedMoves(plan Planner) ([]Move, error) {
	moves, err := plan(l)
	if err != nil {
		return nil, err
	}
	return moves, l.checkRoom(moves)
}

// step is one round of Run, and returns the number of slots moved. If l, the groups' report of
// their slots, shows interrupted moves, step resumes those. Otherwise it performs the moves of
// plan, which may be nil. It first corrects the shard map to agree with l.
func (m *Mover) step(ctx context.Context, l *Layout, plan Planner) (moved int, err error) {
	moves, resumed, err := l.nextMoves(plan)
	if err != nil {
		return 0, err
	}
	if err := m.repairMap(ctx, l); err != nil {
		return 0, err
	}

	moved, err = m.moveAll(ctx, l, moves, resumed)
	isStuck := resumed && isNoSpace(err)
	if !isStuck {
		return moved, err
	}

	// An interrupted move cannot go back, and its target is full. Only other moves can make room.
	if moved > 0 {
		return moved, nil // these moves may have freed space, so the next step tries the others again
	}
	if plan == nil {
		return 0, err
	}

	// The plan may take slots away from that target. If it cannot run, report the lack of space.
	moves, planErr := l.plannedMoves(plan)
	if errors.Is(planErr, errConflict) { // plan involves a slot of the stuck move, which has no owner
		return 0, err
	}
	if planErr != nil || len(moves) == 0 {
		return 0, errors.Join(planErr, err)
	}
	return m.moveAll(ctx, l, moves, false)
}

// moveAll performs moves in batches, and returns the number of slots moved. If the slots are ceded
// already, it continues after a batch for which the target has no space, and then returns that
// error.
func (m *Mover) moveAll(ctx context.Context, l *Layout, moves []Move, ceded bool) (moved int, _ error) {
	remaining := 0
	for _, move := range moves {
		remaining += len(move.Slots)
	}

	var noSpace error
	for _, move := range moves {
		for _, batch := range l.split(move) {
			err := m.moveBatch(ctx, l, batch, ceded)
			if ceded && isNoSpace(err) {
				noSpace = err
				continue
			}
			if err != nil {
				return moved, err
			}
			moved += len(batch.Slots)
			if m.cfg.OnMoved != nil {
				m.cfg.OnMoved(batch, remaining-moved)
			}
		}
	}
	return moved, noSpace
}

// moveBatch moves slots in three steps: the source cedes them (stops serving them), the target
// installs their data, and the source drops its copy. ceded means that an interrupted move has done
// the first step already. l is what the groups have reported about their slots.
func (m *Mover) moveBatch(ctx context.Context, l *Layout, b Move, ceded bool) error {
	from := l.Group(b.From)
	to := l.Group(b.To)

	// Each move increases a slot's generation, by which the groups recognize repeated requests.
	// Ceding a slot has increased it already.
	slots := make([]*pb.Slot, len(b.Slots))
	for i, id := range b.Slots {
		slots[i] = &pb.Slot{Id: uint32(id), Generation: from.Slots[id].GetGeneration()}
		if ceded {
			continue
		}

		// A target that already has this generation would take the move for a repetition, and
		// report success without storing the data. The source would then drop the only copy.
		slots[i].Generation++
		if to.Slots[id].GetGeneration() >= slots[i].Generation {
			return fmt.Errorf("%s has a later record of slot %d than its owner %s: %w", b.To, id, b.From, errConflict)
		}
	}

	// An earlier mover may have crashed after the installation, which leaves only the drop.
	missing := slices.DeleteFunc(slices.Clone(slots), func(s *pb.Slot) bool { return l.wasInstalled(from, s) })
	if ceded && len(missing) == 0 {
		return m.drop(ctx, b.From, slots)
	}

	// Resuming a move needs an answer from every group. If one has just failed to respond, fail now
	// instead of waiting for it again in findMissing.
	if err := l.CheckComplete(); err != nil && ceded {
		return fmt.Errorf("complete the move of slots from %s to %s: %w", b.From, b.To, err)
	}

	// Read the target's fencing token before cede or findMissing proves that no group serves the
	// slots. If an operator then gives them to a restored group, the token changes and the
	// installation fails, so the slots get no second owner.
	target, err := m.getShard(ctx, b.To)
	if err != nil {
		return err
	}
	if !ceded {
		if ceded, err = m.cede(ctx, b, slots, target); err != nil {
			return fmt.Errorf("cede slots: %w", err)
		}
	}

	// If an earlier request has ceded the slots, any group may have received them since.
	if ceded {
		if missing, err = m.findMissing(ctx, b, missing, target); err != nil {
			return fmt.Errorf("complete the move of slots from %s to %s: %w", b.From, b.To, err)
		}
	}

	// The source may have the only copy until the installation has succeeded.
	if len(missing) > 0 {
		if err := m.install(ctx, b, missing, target); err != nil {
			return err
		}
	}
	return m.drop(ctx, b.From, slots)
}

// findMissing returns those slots of an interrupted move that no group has installed. A target that
// has lost its state may have passed them on. The map need not show that, because a mover may have
// crashed before it updated the map. So any silent group may be their owner.
func (m *Mover) findMissing(
	ctx context.Context, b Move, slots []*pb.Slot, target *pb.GetShardResponse,
) ([]*pb.Slot, error) {
	// A group that has lost its state serves no slot until Adopt or this function has added the
	// omitted owners to the map. Other targets need not wait for drained groups, which are stopped.
	serves := slices.ContainsFunc(target.GetSlots(), func(s *pb.Slot) bool {
		return s.GetState() == pb.SlotState_SLOT_STATE_OWNED
	})
	l, err := m.survey(ctx, query{additional: []string{b.From, b.To}, all: !serves, fence: true, target: b.To})
	if err != nil {
		return nil, err
	}
	if err := l.CheckComplete(); err != nil {
		return nil, err
	}
	if err := m.updateMap(ctx, l.addOmitted); err != nil {
		return nil, err
	}
	return slices.DeleteFunc(slots, func(s *pb.Slot) bool { return l.wasInstalled(l.Group(b.From), s) }), nil
}

// cede makes the source stop serving slots, unless the target's schema, callees or state quota rule
// out their rows. It reports whether an earlier request has ceded any of them.
func (m *Mover) cede(
	ctx context.Context, b Move, slots []*pb.Slot, target *pb.GetShardResponse,
) (alreadyCeded bool, _ error) {
	err := m.callExclusive(ctx, b.From, func(ctx context.Context, admin pb.AdminClient) error {
		resp, err := admin.CedeSlots(ctx,
			&pb.CedeSlotsRequest{Group: b.From, Slots: slots, To: b.To, ToSchema: target.GetSchema(),
				ToCallees: target.GetCallees(), ToFreeBytes: target.FreeBytes,
				ToAnySlotVersions: target.GetAnySlotVersions()})
		alreadyCeded = resp.GetAlreadyCeded()
		return err
	})
	return alreadyCeded, err
}

// install makes the target the owner of ceded slots, and updates the map.
func (m *Mover) install(ctx context.Context, b Move, slots []*pb.Slot, target *pb.GetShardResponse) error {
	if err := m.retry(ctx, func() error { return m.transfer(ctx, b, slots, target) }); err != nil {
		return fmt.Errorf("copy slots from %s to %s, which are unavailable until a mover completes this: %w",
			b.From, b.To, err)
	}
	var ids []int
	for _, s := range slots {
		ids = append(ids, int(s.GetId()))
	}
	return m.updateMap(ctx, func(next *election.ShardMap) error { return assign(next, b.To, ids) })
}

func (m *Mover) getShard(ctx context.Context, group string) (resp *pb.GetShardResponse, err error) {
	err = m.call(ctx, group, requestTimeout, func(ctx context.Context, admin pb.AdminClient) (err error) {
		resp, err = admin.GetShard(ctx, &pb.GetShardRequest{Group: group}, grpc.MaxCallRecvMsgSize(maxChunkSize))
		return err
	})
	return resp, err
}

func (m *Mover) drop(ctx context.Context, group string, slots []*pb.Slot) error {
	return m.call(ctx, group, scanTimeout, func(ctx context.Context, admin pb.AdminClient) error {
		_, err := admin.DropSlots(ctx, &pb.DropSlotsRequest{Group: group, Slots: slots})
		return err
	})
}

// transfer makes one attempt to stream the data of slots from the source of a move, which has
// stopped serving them, to its target. target has the fencing token, with which that group rejects
// an outdated move.
func (m *Mover) transfer(ctx context.Context, b Move, slots []*pb.Slot, target *pb.GetShardResponse) error {
	token := target.GetInstallToken()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	// A slot can have any size, so the attempt has no deadline. It ends when it stalls.
	received := make(chan int)
	go func() {
		defer cancel()
		m.watchTransfer(ctx, b, received)
	}()

	var export pb.Admin_ExportSlotsClient
	if err := m.attempt(ctx, b.From, func(admin pb.AdminClient) (err error) {
		req := &pb.ExportSlotsRequest{Group: b.From, Slots: slots, ToAnySlotVersions: target.GetAnySlotVersions()}
		export, err = admin.ExportSlots(ctx, req, grpc.MaxCallRecvMsgSize(maxChunkSize))
		return err
	}); err != nil {
		return err
	}

	// Keep the source's error apart from the target's. attempt would attribute it to the target,
	// and the retry would use the source's failed primary again.
	var exportErr error
	err := m.attempt(ctx, b.To, func(admin pb.AdminClient) error {
		install, err := admin.InstallSlots(ctx)
		for last := false; err == nil && !last; {
			var next *pb.ExportSlotsResponse
			if next, exportErr = export.Recv(); exportErr != nil {
				return nil
			}

			select {
			case received <- len(next.GetChunk().GetData()):
			case <-ctx.Done():
			}

			last = next.GetChunk().GetLast()
			err = install.Send(&pb.InstallSlotsRequest{Group: b.To, Chunk: next.GetChunk(), InstallToken: token})
		}

		// Send returns io.EOF if the target has responded early, as when it has the slots already.
		if err == nil || errors.Is(err, io.EOF) {
			_, err = install.CloseAndRecv()
		}
		return err
	})
	if exportErr != nil {
		return m.checkResult(b.From, exportErr)
	}
	return err
}

// repairMap makes the map list the groups of l, and assign each slot to its owner.
func (m *Mover) repairMap(ctx context.Context, l *Layout) error {
	return m.updateMap(ctx, func(next *election.ShardMap) error {
		// Another mover has changed the map since the survey, and l could undo its change.
		if !next.Equal(l.Map) {
			return errConflict
		}
		return l.applyTo(next)
	})
}

// updateMap applies change to the stored map, or to a zero one, and stores the result if it
// differs.
func (m *Mover) updateMap(ctx context.Context, change func(*election.ShardMap) error) error {
	return m.storeMap(ctx, false, change)
}

// storeMap is like updateMap, but if always is set it stores a new version even of an equal map.
func (m *Mover) storeMap(ctx context.Context, always bool, change func(*election.ShardMap) error) error {
	var changeErr error
	err := m.retry(ctx, func() error {
		ctx, cancel := context.WithTimeout(ctx, requestTimeout)
		defer cancel()
		record, err := m.service.Read(ctx)
		if err != nil {
			return storeError(err)
		}
		next := record.ShardMap.Clone()
		if changeErr = change(&next); changeErr != nil {
			return nil // only errors of the store are retried
		}
		if !always && next.Equal(record.ShardMap) {
			return nil
		}

		next.Version++
		return storeError(m.service.SetShardMap(ctx, next))
	})
	if err != nil {
		return fmt.Errorf("update the shard map: %w", err)
	}
	return changeErr
}

// assign gives slots to a group, which it adds to the map if necessary.
func assign(m *election.ShardMap, group string, slots []int) error {
	if len(m.Owners) == 0 {
		return errors.New("the store has lost the shard map; run understudyctl shards init to rebuild it")
	}
	i := slices.Index(m.Groups, group)
	if i < 0 {
		i = len(m.Groups)
		if i >= election.MaxShards {
			return fmt.Errorf("cannot add %s: a service has at most %d groups", group, election.MaxShards)
		}
		m.Groups = append(m.Groups, group)
	}
	for _, id := range slots {
		m.Owners[id] = uint8(i)
	}
	return nil
}

// temporaryError wraps the error of an attempt that is worth repeating.
type temporaryError struct{ error }

func (e temporaryError) Unwrap() error { return e.error }

// storeError marks an error of the store as temporary, unless a retry would fail in the same way.
func storeError(err error) error {
	if err == nil || errors.Is(err, election.ErrAccessDenied) || errors.Is(err, format.ErrNewer) ||
		errors.As(err, new(*election.InvalidError)) {
		return err
	}
	return temporaryError{err}
}

// retry repeats f while it returns a temporaryError, for at most RetryTimeout after the first.
func (m *Mover) retry(ctx context.Context, f func() error) error {
	var deadline time.Time
	for {
		err := f()
		if deadline.IsZero() {
			deadline = time.Now().Add(m.cfg.RetryTimeout)
		}
		if !errors.As(err, new(temporaryError)) || !sleep(ctx, retryInterval) || time.Now().After(deadline) {
			return err
		}
	}
}

// call sends a request to a group's primary, and retries it through failovers.
func (m *Mover) call(
	ctx context.Context, group string, timeout time.Duration, f func(context.Context, pb.AdminClient) error,
) error {
	return m.retry(ctx, func() error {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		return m.attempt(ctx, group, func(admin pb.AdminClient) error { return f(ctx, admin) })
	})
}

// callExclusive is like call for a request that waits until no handler uses its slots. New handlers
// start between attempts, so the timeout doubles until it exceeds their duration.
func (m *Mover) callExclusive(ctx context.Context, group string, f func(context.Context, pb.AdminClient) error) error {
	timeout := requestTimeout
	return m.retry(ctx, func() error {
		limited, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		err := m.attempt(limited, group, func(admin pb.AdminClient) error { return f(limited, admin) })
		if deadline, _ := limited.Deadline(); err != nil && !time.Now().Before(deadline) {
			err = fmt.Errorf("%w; its primary is unreachable, or has waited %v for the running handlers of the slots, "+
				"or for a group to answer their one-way calls", err, timeout)
			timeout = min(2*timeout, max(m.cfg.RetryTimeout/2, requestTimeout))
		}
		return err
	})
}

// attempt calls f with a client of the group's primary.
func (m *Mover) attempt(ctx context.Context, group string, f func(pb.AdminClient) error) error {
	m.mu.Lock()
	conn := m.primaries[group]
	m.mu.Unlock()
	if conn == nil {
		var err error
		if conn, err = m.dialPrimary(ctx, group); err != nil {
			return err
		}
		m.mu.Lock()
		m.primaries[group] = conn
		m.mu.Unlock()
	}
	return m.checkResult(group, f(pb.NewAdminClient(conn)))
}

func (m *Mover) dialPrimary(ctx context.Context, group string) (*grpc.ClientConn, error) {
	record, err := m.cfg.Store.Open(group, election.Config{}).Read(ctx)
	if err != nil {
		return nil, storeError(err)
	}
	if record.Group.IsZero() {
		return nil, temporaryError{fmt.Errorf("the store has no group %q", group)}
	}
	primary, ok := record.Locate(record.Primary)
	if !ok {
		return nil, temporaryError{fmt.Errorf("%s has no primary", group)}
	}

	m.mu.Lock()
	m.dialed[group] = record.Primary
	m.mu.Unlock()
	return m.cfg.Dial(primary)
}

// checkResult classifies a group's response. After a failure, the next attempt looks up the
// primary.
func (m *Mover) checkResult(group string, err error) error {
	if err == nil {
		return nil
	}
	st := status.Convert(err)
	err = fmt.Errorf("%s: %s", group, st.Message())
	switch st.Code() {
	case codes.Aborted:
		return fmt.Errorf("%w: %w", errConflict, err)
	case codes.ResourceExhausted:
		return noSpaceError{err}
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled,
		codes.NotFound: // a replica of another group has taken the address
		m.mu.Lock()
		defer m.mu.Unlock()
		if conn := m.primaries[group]; conn != nil {
			_ = conn.Close()
			delete(m.primaries, group)
		}
		return temporaryError{err}
	}
	return err
}

// sleep reports whether d passed before ctx ended.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}
