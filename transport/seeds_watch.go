package transport

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/backoff"
	"github.com/understudy-rpc/understudy/internal/dial"
	"github.com/understudy-rpc/understudy/internal/timeouts"
	"github.com/understudy-rpc/understudy/internal/traffic"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/transport/internal/route"
)

const (
	// seedTimeout is how long a source may be silent before the client tries the next one.
	seedTimeout = 3 * time.Second
	// seedPingInterval is how long before that timeout the client sends something, so that the
	// kernel knows by then whether the host answers. The source's heartbeat must be due earlier.
	seedPingInterval = 500 * time.Millisecond
	// maxReplicaSources limits the replicas that the client asks before a seed. A sharded service
	// can have hundreds, each of which would take seedTimeout in a partition.
	maxReplicaSources = 7
)

// errSuperseded ends a watch that works, because the client should use another connection.
var errSuperseded = errors.New("the watch is moving to another connection")

// A recordWatch streams a group's record over a connection that the client has to a replica anyway,
// so that moving to another replica costs no handshake. It connects to a seed only for the first
// contact, and while no known replica has the current record. One goroutine owns it.
type recordWatch struct {
	*seedStore
	out     chan<- election.State
	backoff backoff.Exponential

	lastReplica     route.Address // the last that was asked
	hasLastAnswered bool          // lastReplica has supplied a record
	waitBegan       time.Time     // of the wait for an overloaded replica
	currentAt       time.Time     // when a replica last had the current record, or a seed was due
	wasConnected    bool          // at the last call of followReplicas, a replica was connected

	seed          *source          // the connection to a seed; nil if there is none
	hasSeedFailed bool             // seed must be replaced
	nextSeed      int              // counts the seeds that were dialed, from a random start
	unanswered    int              // the seeds that were dialed since a source last answered
	hasSkipped    bool             // a seed was skipped for its slow handshake
	failures      map[string]error // of each seed, until the first record arrives
}

// newRecordWatch returns a watch that asks the seeds for the group's record, and sends it to out.
func newRecordWatch(s *seedStore, out chan<- election.State) *recordWatch {
	return &recordWatch{
		seedStore: s,
		out:       out,
		backoff:   backoff.Exponential{Base: 10 * time.Millisecond, Max: time.Second},
		waitBegan: time.Now(),
		currentAt: time.Now(),
		nextSeed:  rand.IntN(len(s.c.cfg.seeds)), // spreads a fleet over the seeds
		failures:  map[string]error{},
	}
}

func (w *recordWatch) run(ctx context.Context) {
	for ctx.Err() == nil {
		if needsSeed := w.followReplicas(ctx); needsSeed && ctx.Err() == nil {
			w.followSeed(ctx)
		}

		select {
		case <-time.After(w.backoff.Next()):
		case <-ctx.Done():
		}
	}
}

// followReplicas asks the connected replicas in turn, and follows the first that has the current
// record until it fails. It reports whether the client needs a seed, because no replica has
// answered and none is overloaded (the overloaded replica rule of package client).
//
// A replica that has only a cached record counts as overloaded. The client must still ask a seed
// now and then, because the other replicas may have moved. But it must not do so at once, or a
// fleet would dial its seeds throughout an outage of the store.
func (w *recordWatch) followReplicas(ctx context.Context) (needsSeed bool) {
	sources := w.replicaSources()

	// After an outage, the handshakes can take most of the wait. The client must not give up on a
	// connection that has only just become ready.
	isConnected := slices.ContainsFunc(sources, func(from source) bool { return from.IsReady })
	if isConnected && !w.wasConnected {
		w.waitBegan = time.Now()
		w.currentAt = w.waitBegan
	}
	w.wasConnected = isConnected

	hasCached := false
	hostAnswers := false
	var answeredBy *groupConn
	for _, from := range sources {
		if !from.IsReady { // its handshake may be in progress
			hostAnswers = hostAnswers || from.Meter.HostAnswers()
			continue
		}

		answered, err := w.follow(ctx, from)
		w.reconnectIfDead(from, answered, err)
		w.lastReplica = from.Address
		w.hasLastAnswered = answered
		if answered {
			answeredBy = from.listedBy
		}
		if answeredBy != nil { // the silence of one replica must not outdate another's answer
			w.confirm(answeredBy)
		}

		// Wait only for a silent replica. An error may come from another deployment at its address.
		switch {
		case errors.Is(err, errSeedCached): // the next replica may reach the store
			hasCached = true
		case answered:
			return false
		case errors.Is(err, errSeedSilent) && from.Meter.HostAnswers():
			hostAnswers = true
		}
	}

	if hasCached && time.Since(w.currentAt) < w.overloadTimeout() {
		return false
	}

	// Restart the wait, because an outage of the store or of the network must not use it up.
	if hasCached || !hostAnswers {
		w.waitBegan = time.Now()
		w.currentAt = w.waitBegan
		return true
	}

	isSeedConnected := w.seed != nil && !w.hasSeedFailed
	return isSeedConnected || time.Since(w.waitBegan) >= w.overloadTimeout()
}

// overloadTimeout limits the wait for an overloaded replica.
func (w *recordWatch) overloadTimeout() time.Duration {
	return timeouts.From(w.latestView().Group.FailureTimeout).OverloadedReplica()
}

// replicaConns returns the client's connections to the replicas of all groups.
func (w *recordWatch) replicaConns() []route.Conn {
	return slices.DeleteFunc(w.c.router.Load().Conns(), func(conn route.Conn) bool { return conn.IsSeed })
}

// replicaSources returns connections to replicas in the order in which to ask them. It is random,
// so that a fleet spreads its watches, but prefers connected replicas of the group itself. Any
// replica of a sharded service supplies the record of any of its groups.
func (w *recordWatch) replicaSources() (sources []source) {
	conns := w.replicaConns()
	rand.Shuffle(len(conns), func(i, j int) { conns[i], conns[j] = conns[j], conns[i] })

	rank := func(conn route.Conn) int {
		switch {
		case !conn.IsReady:
			return 3
		case conn.Group == w.lastReplica.Group && conn.Name == w.lastReplica.Name: // it has just failed
			return 2
		case conn.Group != w.c.id:
			return 1
		}
		return 0
	}
	slices.SortStableFunc(conns, func(a, b route.Conn) int { return rank(a) - rank(b) })

	for _, conn := range conns[:min(len(conns), maxReplicaSources)] {
		if g := w.c.groupByID(conn.Group); g != nil {
			sources = append(sources, source{Conn: conn, listedBy: g})
		}
	}
	return sources
}

// reconnectIfDead replaces a replica's connection if err shows that it is unusable. An idle client
// has nothing else that would notice.
func (w *recordWatch) reconnectIfDead(from source, answered bool, err error) {
	isOverloaded := from.Meter.HostAnswers() && time.Since(w.waitBegan) < w.overloadTimeout()
	isDead := errors.Is(err, errSeedSilent) && !isOverloaded

	// If the previous stream was accepted and a new one is denied, the certificate of the
	// connection may have expired. An expired token needs only the new stream.
	mayHaveExpired := w.hasLastAnswered && !answered && isRejection(err)

	if (isDead || mayHaveExpired) && !w.isSuperseded(from) {
		from.listedBy.client.Reconnect(from.Name, err.Error())
	}
}

// isSuperseded reports whether the watch should leave a source. It leaves a seed once a replica is
// connected. It leaves a replica's connection once that was replaced or dropped, because gRPC
// closes a connection only after its RPCs have ended.
func (w *recordWatch) isSuperseded(from source) bool {
	conns := w.replicaConns()
	if from.IsSeed {
		return slices.ContainsFunc(conns, func(conn route.Conn) bool { return conn.IsReady })
	}
	return !slices.ContainsFunc(conns, func(conn route.Conn) bool { return conn.Meter == from.Meter })
}

// followSeed follows a seed until it fails or is superseded. A superseded seed stays connected
// until a replica answers, because the replicas' addresses may belong to another deployment.
func (w *recordWatch) followSeed(ctx context.Context) {
	if w.seed == nil || w.hasSeedFailed {
		seeds := w.usableSeeds()
		if len(seeds) == 0 {
			return
		}
		w.replaceSeed(seeds)
	}

	_, err := w.follow(ctx, *w.seed)
	w.hasSeedFailed = !errors.Is(err, errSuperseded)
	w.hasSkipped = w.hasSkipped || errors.Is(err, dial.ErrSlowHandshake)

	// Until the first record, calls should fail at once if the seeds have another service.
	if w.latestView().Revision == 0 {
		w.failures[w.seed.Addr] = err
		w.setRefusal(findRefusal(w.c.cfg.seeds, w.failures))
	}
}

// replaceSeed selects the next of seeds, which follow then dials.
func (w *recordWatch) replaceSeed(seeds []string) {
	var seed source
	seed.Addr = seeds[w.nextSeed%len(seeds)]
	seed.Group = w.c.id
	seed.Name = "seed/" + strconv.Itoa(w.nextSeed) // unique, and not a valid replica name
	seed.IsSeed = true
	seed.skipsSlowHandshake = w.latestView().Revision == 0 && !w.hasSkipped
	seed.awaitsSlowDial = w.unanswered >= len(seeds)

	w.seed = &seed
	w.hasSeedFailed = false
	w.nextSeed++
	w.unanswered++
}

// usableSeeds returns the configured seeds, without the addresses that the client is dialing
// anyway. At the end of an outage, those would cost the replicas a second handshake.
func (w *recordWatch) usableSeeds() []string {
	conns := w.replicaConns()
	return slices.DeleteFunc(slices.Clone(w.c.cfg.seeds), func(addr string) bool {
		return slices.ContainsFunc(conns, func(c route.Conn) bool { return c.Addr == addr && !c.IsReady })
	})
}

// follow delivers the records of a source. It reports whether there was one, and returns the reason
// to try another source.
func (w *recordWatch) follow(ctx context.Context, from source) (answered bool, err error) {
	streaming, abandon := context.WithCancelCause(ctx)

	var monitoring sync.WaitGroup
	defer func() {
		abandon(err)
		monitoring.Wait()

		err = context.Cause(streaming)
		if !errors.Is(err, errSuperseded) {
			w.setProblem(fmt.Errorf("seed %s: %w", from.Addr, err))
		}
	}()

	// The call must be current before the dial begins, or recordDial could miss its failure.
	w.setCurrent(&viewCall{from, abandon})
	if from.IsSeed {
		if from.Meter, err = w.connectSeed(from.Address); err != nil {
			return false, err
		}
	}

	progress := make(chan pb.Connection_ViewClient, 1)
	var hasRecord atomic.Bool
	maxSilence := func() time.Duration { return w.maxSilence(from, hasRecord.Load()) }
	monitoring.Go(func() { abandon(awaitSilence(streaming, from.Meter, progress, maxSilence)) })

	askedAt := time.Now()
	guard := w.c.storeGuard()
	known := guard.Known()
	stream, err := w.open(streaming, from, w.c.name)
	if err != nil {
		return false, err
	}
	for {
		select {
		case progress <- stream:
		default:
		}

		msg, err := stream.Recv()
		if err != nil {
			return answered, err
		}

		isHeartbeat := len(msg.GetRecord()) == 0
		if !isHeartbeat {
			view, err := w.decode(streaming, from, msg, !hasRecord.Load())
			if err == nil && from.IsSeed && !hasRecord.Load() {
				err = w.checkSeed(streaming, from, view, askedAt)
			}
			if err != nil {
				return false, err
			}
			w.deliver(ctx, watchedRecord{view, msg.GetCached(), known})
			hasRecord.Store(true)
		}

		answered = hasRecord.Load()
		if answered {
			w.recordAnswer(from, msg.GetCached())
		}

		switch {
		case msg.GetCached(): // the stream has ended
			return answered, errSeedCached
		case isHeartbeat && guard.Check(w.latestView()) != nil:
			// The source has nothing more to send, so its record is not merely late. The source may
			// have lost the store, or belong to another deployment.
			return answered, errSeedStale
		case isHeartbeat && w.isSuperseded(from):
			return answered, errSuperseded
		}
	}
}

// connectSeed dials a seed, unless it is connected, and returns the meter of that connection.
func (w *recordWatch) connectSeed(seed route.Address) (*traffic.Meter, error) {
	if err := w.c.addresses.setSeed(w.c.id, seed); err != nil {
		return nil, err
	}
	for _, conn := range w.c.router.Load().Conns() {
		if conn.Address == seed {
			return conn.Meter, nil
		}
	}
	return nil, nil // gRPC has yet to start the balancer, or has another
}

// maxSilence returns how long a source may be silent while its host answers. Asking a replica costs
// nothing, but another seed costs a handshake, so the client waits longer for a seed that it still
// needs. Any goroutine may call maxSilence.
func (w *recordWatch) maxSilence(from source, hasRecord bool) time.Duration {
	isNeeded := !hasRecord || !w.isSuperseded(from)
	if from.IsSeed && isNeeded {
		return w.overloadTimeout()
	}
	return seedTimeout
}

// recordAnswer records that a source has answered. If it is a replica, the client needs no seed.
func (w *recordWatch) recordAnswer(from source, isCached bool) {
	w.unanswered = 0
	if from.IsSeed {
		return
	}

	w.waitBegan = time.Now()
	w.confirm(from.listedBy)
	if !isCached {
		w.currentAt = w.waitBegan
	}
	if w.seed != nil {
		w.seed = nil
		_ = w.c.addresses.setSeed(w.c.id) // the next update reports an error
	}
}

// deliver passes a record to the callers of Watch and Read.
func (w *recordWatch) deliver(ctx context.Context, record watchedRecord) {
	previous := w.latestView()

	// A replica that cannot reach the store sends its cached record. An old one would look like a
	// rollback of the store.
	if !record.isCached {
		w.backoff.Reset()
	} else if record.Revision <= previous.Revision {
		return
	}

	// The group has been found, so clear the error that followSeed may have set.
	if previous.Revision == 0 {
		w.setRefusal(nil)
	}

	w.setLatest(record)
	select {
	case w.out <- record.Clone():
	case <-ctx.Done():
	}
}

// awaitSilence returns errSeedSilent once a source has been silent for seedTimeout, or for
// maxSilence while its host answers. progress delivers the stream when it opens, and after each
// message. conn may be nil.
func awaitSilence(
	ctx context.Context, conn *traffic.Meter, progress <-chan pb.Connection_ViewClient,
	maxSilence func() time.Duration,
) error {
	const firstPing = seedTimeout - seedPingInterval
	timer := time.NewTimer(firstPing)
	defer timer.Stop()

	var stream pb.Connection_ViewClient
	for progressAt := time.Now(); ; {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case stream = <-progress:
			progressAt = time.Now()
			timer.Reset(firstPing)
			continue
		case <-timer.C:
		}

		// A heartbeat may be waiting behind the bulk data of a call.
		silence := min(time.Since(progressAt), conn.SinceBulk())
		isOverloaded := silence < maxSilence() && conn.HostAnswers()
		if silence >= seedTimeout && !isOverloaded {
			return errSeedSilent
		}

		// The replica reads only the first request, so this one concerns only the kernels.
		if stream != nil && silence >= firstPing {
			_ = stream.Send(new(pb.ViewRequest)) // Recv returns the status
		}
		timer.Reset(seedPingInterval)
	}
}
