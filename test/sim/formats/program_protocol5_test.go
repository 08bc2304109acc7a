package formats

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/replay"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// The programs in this file reach what protocol 5 has changed, and the marks of a promotion.

// protocol5Events is like requiredEvents for those programs.
var protocol5Events = map[string]event{
	"a remembered release": func(s tracedStep) bool { return len(s.state.Header.GetSchema().GetEarlierReleases()) > 0 },
	"a carried table": func(s tracedStep) bool {
		return slices.ContainsFunc(s.state.Header.GetSchema().GetTables(), (*pb.TableSchema).GetCarried)
	},
	"the keys of a lacked method": func(s tracedStep) bool {
		return s.Method == addedRun && slices.Equal(s.Keys, []string{"a"})
	},
	"an ordered read of a lacked method": func(s tracedStep) bool { return s.Method == addedRead },
	"the grace of a carried lease": func(s tracedStep) bool {
		return slices.ContainsFunc(s.Changes, func(c replay.Change) bool {
			return c.Key == "a/carried lease" && tables.IsTimerTable(c.Table) &&
				tables.DecodeTimer(c.After).GetExtensions() > 0
		})
	},
	"a release that only a move has passed on": writesKey("a/rolled back in the target"),
	"a migration that drops the releases": func(s tracedStep) bool {
		return hasLabel(s, "migrated") && len(s.state.Header.GetSchema().GetEarlierReleases()) == 0
	},
	"a loss in a release without topics": hasWrite(func(w replay.Write) bool {
		counter, ok := w.After.(*pb.TopicCounter)
		return ok && w.Key == "a/after the loss" && counter.GetValue() > 1<<40
	}),

	"protocol 4's second run":        labelFailsWith("old Run twice", codes.OK),
	"protocol 4's hidden error":      labelFailsWith("old Run hidden", codes.OK),
	"a second run in an older turn":  writesKey("p/parked"),
	"a second run without tables":    labelFailsWith("own Run twice", codes.OK),
	"protocol 5's second run":        storesError("new Run twice", misuseText),
	"protocol 5's hidden error":      storesError("new Run hidden", misuseText),
	"a second run at the primary":    labelFailsWith("new Decide twice", codes.Internal),
	"an error that is only replaced": labelFailsWith("new Run replaced", codes.Aborted),

	"a promoted state": func(s tracedStep) bool {
		return s.state.Header.GetDiscarded().GetPromotedEpoch() > 0
	},
	"a task that a promotion has held back": releasesTask("a/task" + promotedSuffix),
	"the mark of that task after a retry":   holdsBack("a/after the retry"),
	"an overdue timer with that mark":       releasesTask("a/overdue"),
	"a later timer with that mark":          holdsBack("a/later"),
	"an agreed timer without that mark": hasWrite(func(w replay.Write) bool {
		before, ok := w.Before.(*pb.Timer)
		return ok && w.Key == "a/agreed" && tables.MayHaveRun(before) == wire.FirstRun
	}),
}

// releasesTask matches an operator's retry of a task that was held back.
func releasesTask(key string) event {
	return hasWrite(func(w replay.Write) bool {
		before, ok := w.Before.(*pb.Timer)
		return ok && w.Key == key && tables.IsHeldBack(before)
	})
}

// A replay does not show what a primary decides to log, such as a fingerprint or a bound on lost
// numbers. So this build must also reach the events itself.
func TestThisBuildRecordsTheEventsOfProtocol5(t *testing.T) {
	first := slices.IndexFunc(programs, func(p program) bool { return p.name == "rollback" })
	last := slices.IndexFunc(programs, func(p program) bool { return p.name == "promotion" })
	writePrograms(t, t.TempDir(), programs[first:last+1]).checkHas(t, protocol5Events)
}

const (
	addedRun  = "/programs.Added/Run"
	addedRead = "/programs.Added/Read"
)

var addedDesc = testservice.Describe("programs.Added",
	testservice.Unary("Run", (*interpreter).run).Key("keys..."),
	testservice.Unary("Read", (*interpreter).run).ReadOnly())

// addedRelease returns a release with further tables, timers and methods. A replay lacks them, and
// so carries them.
func (r *recorder) addedRelease(isLatest bool) understudytest.Release {
	s := newInterpreter(inTables, r.callee)
	added := r.release(isLatest)
	added.Tables = append(added.Tables, rowTables[undeclaredTable], timers[undeclaredTimer].Handle(s.fire),
		timers[undeclaredLease].Handle(s.fire))
	added.Register = func(registrar grpc.ServiceRegistrar) {
		s.register(registrar)
		registrar.RegisterService(&addedDesc, s)
	}
	return added
}

// deploy replaces the release of every replica, and leaves a base in the archive.
func (r *recorder) deploy(release understudytest.Release) {
	r.awaitUpload()
	check(r.t, r.Deploy(release))
}

// callAdded writes a row of the added table. Each call but the first receives the recorded reply.
func (r *recorder) callAdded() {
	ctx := r.callContext(callTimeout, "idempotency-key", "added", "user", "ada")
	check(r.t, r.conn.Invoke(ctx, addedRun, onA(putRow(undeclaredTable, "a", new(row))), new(row)))
}

// runRollback deploys the added release, rolls it back, and deploys it again.
func runRollback(r *recorder) {
	setTimer := func(key string, delayMs int, body ...*op) *op {
		return at(undeclaredTimer, do("timer.set", key, delayMs, body...))
	}

	r.deploy(r.addedRelease(true))
	r.callAdded()
	r.callAdded()
	r.run(setTimer("a/fires", 100, r.write("a/fired")), setTimer("a/fails", 100, failWith(codes.Aborted)),
		setTimer("a/waits", 15_000, r.write("a/late")), at(undeclaredTable, do("row.ttl", "a/expires", 15_000)),
		at(undeclaredLease, do("timer.set", "a/carried lease", 15_000)))

	r.deploy(r.release(true))
	time.Sleep(time.Minute)
	r.run(r.write("a/rolled back"))

	r.deploy(r.addedRelease(true))
	r.run(r.write("a/upgraded"))
	time.Sleep(time.Minute)
}

// runLackedRead orders a read of an added method, because its client cannot reach the backup.
func runLackedRead(r *recorder) {
	r.deploy(r.addedRelease(true))
	r.Start(r.AddReplica())
	r.AwaitInSync(2)
	r.run(r.write("a"))

	r.Network().Refuse(simnet.Link{From: "client", To: "replica1"})
	r.Network().Reset("client", "replica1")
	for range 3 {
		time.Sleep(200 * time.Millisecond)
		check(r.t, r.conn.Invoke(r.callContext(callTimeout), addedRead, onA(do("row.get", "a", 0)), new(row)))
		r.run(observe, r.write("a"))
	}
}

// runMovedReleases moves the added rows to a shard that has run only the added release, and rolls
// that shard back too.
func runMovedReleases(r *recorder) {
	r.deploy(r.addedRelease(true))
	r.callAdded()
	r.InitShards()
	r.AddShard("other", 1).TakeKeys("a")
	r.callAdded()

	r.deploy(r.release(true))
	r.run(r.write("a/rolled back in the target"))
}

// runForgottenReleases starts a migration in a group that remembers a release.
func runForgottenReleases(r *recorder) {
	r.deploy(r.addedRelease(false))
	r.run(putRow(indexedTable, "a", new(row)))
	r.deploy(r.release(true))
	time.Sleep(time.Minute)
	r.call("Run", labeled("migrated", do("row.migration", "", 0)))
}

// runLossWithoutTopics accepts a loss in a release without topics. The lost entries may have added
// one, so the events of the next release must skip the lost numbers.
func runLossWithoutTopics(r *recorder) {
	withoutTopics := r.release(true)
	withoutTopics.Tables = slices.DeleteFunc(withoutTopics.Tables, func(d understudy.Declaration) bool {
		_, isTopic := d.(*understudy.Topic[*row])
		return isTopic
	})

	r.deploy(withoutTopics)
	r.InitShards()
	o := r.operator()
	o.export("a", 2)
	o.adopt("a", 3)

	r.deploy(r.release(true))
	r.run(at(shortTopic, do("topic.append", "a/after the loss", 1)))
}

// A misuse is what misuseHandler does with a handler. The number of a script selects it.
type misuse int64

const (
	runsOnce misuse = iota
	runsTwice
	retriesError
	hidesError
	replacesError
	skipsHandler
)

// misuseText is the error for a misuse of Run. An idempotency record stores it, and its size
// decides when other records expire.
const misuseText = "a replicated interceptor has called the handler of " + interpreterPrefix + "Run twice, " +
	"or has hidden its error, so nothing was committed; make it a server interceptor"

func misuseHandler(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	kind := misuse(req.(*script).GetNumber())
	if kind == skipsHandler {
		return new(row), nil
	}

	reply, err := next(ctx, req)
	switch {
	case kind == runsTwice, kind == retriesError && err != nil:
		return next(ctx, req)
	case kind == hidesError && err != nil:
		return new(row), nil
	case kind == replacesError && err != nil:
		return nil, status.Error(codes.Aborted, "replaced")
	}
	return reply, err
}

// misuseAll makes each misuse of a deterministic and of a primary-only handler.
func (r *recorder) misuseAll(age string) {
	fail := failWith(codes.NotFound)
	for _, method := range []string{"Run", "Decide"} {
		for _, c := range []struct {
			name string
			kind misuse
			end  *op
		}{
			{"once", runsOnce, block()},
			{"twice", runsTwice, block()},
			{"twice with effects", runsTwice, block(pay, do("effect.post", "", 0))},
			{"retried", retriesError, fail},
			{"hidden", hidesError, fail},
			{"hidden wait", hidesError, do("fail.retry", "a/never", 1000)},
			{"nothing to hide", hidesError, block()},
			{"replaced", replacesError, fail},
			{"skipped", skipsHandler, block()},
		} {
			label := fmt.Sprint(age, " ", method, " ", c.name)
			s := labeled(label, observe, r.write("a/"+label), c.end)
			s.Number = int64(c.kind)
			r.call(method, s, "idempotency-key", label)
		}
	}
}

// runInterceptors misuses handlers before and after the activation of protocol 5.
func runInterceptors(r *recorder) {
	r.misuseAll("old")

	// This call keeps protocol 4, although its second run follows the activation.
	parked := on("p", do("effect.do", "slow", 20_000), r.write("p/parked"))
	parked.Number = int64(runsTwice)
	r.background(func() { r.call("Run", parked) })
	r.activate()

	r.misuseAll("new")
	time.Sleep(time.Minute)
}

// runOwnInterceptors misuses the handlers of a service whose writes cannot be rolled back.
func runOwnInterceptors(r *recorder) { r.misuseAll("own") }

// promotedSuffix is the taskSuffix of the release that runPromotion promotes.
const promotedSuffix = " renamed"

// runPromotion promotes a release that replays the start of a task with another key. Only the work
// from that entry on gets the marks.
func runPromotion(r *recorder) {
	startAfter := func(delay time.Duration, key string) *op {
		return do("timer.set", key, int(delay.Milliseconds()), observe, do("task.start", key, 0))
	}
	const outage = time.Minute
	r.run(startAfter(outage*3/2, "a/agreed"), at(shortTopic, do("topic.append", "a", 1)))
	r.awaitUpload()

	r.run(do("task.renamed", "a/task", 0, observe, do("task.start", "a/after the retry", 0)))
	r.run(startAfter(outage/2, "a/overdue"), startAfter(outage*3/2, "a/later"))
	r.run(at(shortTopic, do("topic.append", "a", 1)), do("effect.post", "", 0, failWith(codes.Unavailable)))
	r.awaitUpload()
	r.Kill(0)
	check(r.t, r.journal.Close())

	promoted := r.release(true)
	s := newInterpreter(inTables, r.callee)
	s.hasTasks = true
	s.taskSuffix = promotedSuffix
	promoted.Register = s.register
	promoted.Tables = s.declarations(true)
	r.StartRelease(0, promoted)
	time.Sleep(outage)
	check(r.t, r.Replica(0).Promote(r.callContext(time.Minute), false))

	time.Sleep(outage)
	r.run(do("topic.read", "a", 0), at(shortTopic, do("topic.append", "a", 1)))
	r.resolveDeadLetters(retryLetters)
	r.resolveDeadLetters(retryLetters)
}
