package formats

import (
	"fmt"
	"math"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/internal/format"
)

// The programs in this file reach what protocol 3 has changed.

// runActivation writes TTLs in every way, before and after the activation of protocol 3.
func runActivation(r *recorder) {
	const minute = 60_000
	ttl := func(key string) *op { return at(indexedTable, do("row.ttl", key, 2*minute)) }
	writeTTLs := func(parent string) {
		key := func(name string) string { return fmt.Sprint(parent, "/", name) }
		r.run(ttl(key("unary")), ttl(key("renewed")), at(indexedTable, do("row.copy", key("unary"), 0)))
		r.run(at(shortTopic, do("topic.ttl", key("topic"), 2*minute)))
		r.call("Decide", onA(ttl(key("decided"))))
		r.stream("Serve", onA(ttl(key("streamed")), send))
		r.run(do("timer.set", key("timer"), 1, ttl(key("fired"))))
		r.run(do("task.start", key("ended"), 0))
		r.run(do("task.start", key("dead"), 0, do("effect.call", "Run", 0), failWith(codes.NotFound)))
		r.run(do("task.start", key("pending"), 0, failWith(codes.Unavailable)))
		time.Sleep(time.Second)
		r.discardPending(key("pending"))
		r.resolveDeadLetters(discardLetters)
	}

	// This call and this stream keep protocol 2.
	writeTTLs("a/old")
	r.background(func() { r.call("Run", on("p", do("effect.do", "slow", 20_000), ttl("p/parked"))) })
	old := r.open(r.callContext(10*time.Minute), "Chat", onA(ttl("a/lease"), send))
	r.activate()

	writeTTLs("a/new")
	r.run(ttl("a/old/renewed"), at(indexedTable, do("row.keep", "a/old/unary", 0)))
	old.send(onA(ttl("a/lease"), ttl("a/new/renewed"), ttl("a/of the old stream"), send))
	old.finish()

	// Both forms pass through a migration, a grace period and a restore, and then end.
	r.awaitUpload()
	check(r.t, r.Deploy(r.release(true)))
	time.Sleep(40 * time.Second)
	snapshot, err := r.SaveSnapshot()
	check(r.t, err)
	r.restore(snapshot)
	time.Sleep(3 * time.Minute)
	r.run(at(indexedTable, do("scan.keys", "a", 0)))
}

// runRowDepth stores a row that cannot be read, which only protocol 2 accepts.
func runRowDepth(r *recorder) {
	putAll := func(parent string) {
		for _, d := range around {
			key := fmt.Sprint(parent, "/", d)
			put := onA(at(indexedTable, do("row.nest", key, format.MaxRowDepth+d)))
			if d > 0 {
				put.Id = []byte("too deep")
			}
			r.call("Run", put)
			r.run(at(indexedTable, do("scan.table", parent, 0)))
		}

		key := parent + "/groups"
		r.call("Run", labeled("deep groups", do("row.groups", key, 2*format.MaxRowDepth)))
		r.run(do("row.get", key, 0))
	}

	readDeep := at(indexedTable, do("row.get", "a/old/1", 0))
	putAll("a/old")
	r.call("Run", labeled("old row.get", readDeep))
	r.activate()
	putAll("a/new")
	r.call("Run", labeled("new row.get", readDeep))
	r.run(at(indexedTable, do("row.delete", "a/old/1", 0)))
	r.run(at(indexedTable, do("scan.table", "a", 0)))
}

// runKeyErrors stores the errors for invalid keys in idempotency records. Between them, the group's
// only replica activates protocol 3 within its epoch.
func runKeyErrors(r *recorder) {
	failAll := func(age string) {
		for _, o := range []*op{do("row.delete", "", 0), at(shortTopic, do("topic.append", "a//b", 1))} {
			label := age + " " + o.GetName()
			r.call("Run", labeled(label, o), "idempotency-key", label)
		}
	}

	failAll("old")
	useBuild(r.t, format.KeyErrorProtocol)
	r.restart()
	check(r.t, finalize(r.t, r.Cluster, format.KeyErrorProtocol))
	failAll("new")
	r.restart()
}

// runHeldTasks restores timers and tasks that then start tasks, with and without random numbers.
func runHeldTasks(r *recorder) {
	start := func(key string, done ...*op) *op { return do("task.start", key, 0, done...) }
	useRand := observe

	// The first timer becomes a dead letter. The second replaces its script.
	r.run(at(leaseTimer, do("timer.set", "a/dead", 1, do("effect.call", "Run", 0), failWith(codes.NotFound))))
	time.Sleep(time.Second)
	r.run(do("timer.set", "a/dead", 3_600_000, start("a/before retried"), useRand, start("a/after retried")))

	r.run(do("timer.set", "a/random", 1000, start("a/before"), useRand, start("a/after")))
	r.run(do("timer.set", "a/named", 1000, start("a/named")))
	r.run(do("timer.set", "a/chain", 1000, useRand, do("timer.set", "a/second", 1, useRand, start("a/second"))))
	r.run(do("timer.set", "a/fails", 1000, useRand, start("a/fails"), start("b/uncovered")))
	r.run(do("timer.set", "a/later", 30_000, useRand, start("a/later")))
	r.run(start("a/first", do("effect.do", "slow", 500), useRand, start("a/done")))
	snapshot, err := r.SaveSnapshot()
	check(r.t, err)

	r.restore(snapshot)
	time.Sleep(40 * time.Second)
	r.run(useRand, start("a/call"), do("task.pending", "a/after", 0))

	// The first retry fires the dead timer, and the second releases the task that it has started.
	r.resolveDeadLetters(retryLetters)
	r.resolveDeadLetters(retryLetters)
}

// runHeldEnvTasks restores a timer that starts tasks before and after it reads from an Env.
func runHeldEnvTasks(r *recorder) {
	readEnv := do("own.env", "", 0)
	r.run(do("timer.set", "a", 1000, do("task.start", "a/before", 0), readEnv, do("task.start", "a/after Env", 0)))
	snapshot, err := r.SaveSnapshot()
	check(r.t, err)

	r.restore(snapshot)
	time.Sleep(40 * time.Second)
}

// runServiceID logs each change of a slot's record, with several IDs of services. The result of a
// task is its idempotency key.
func runServiceID(r *recorder) {
	started := 0
	startTasks := func() {
		started++
		for _, root := range []string{"a", "b", "c"} {
			r.call("Run", on(root, do("task.start", fmt.Sprint(root, "/", started), 0)))
		}
		time.Sleep(time.Second)
	}
	startTasks()
	unsharded, err := r.SaveSnapshot()
	check(r.t, err)
	r.InitShards()

	// Slot a arrives from another service, b returns empty with the ID 0, and c keeps its ID.
	o := r.operator()
	chunk := o.export("a", 2)
	chunk.GetSlots()[0].ServiceId = math.MaxUint64
	o.install(chunk, 3, true)
	o.export("b", 2)
	o.drop("b", 2)
	startTasks()
	o.adoptWithID("b", 3, 0)
	o.export("c", 2)
	o.adoptWithID("c", 3, 1)
	startTasks()

	// A restore suspends the slots with their IDs. Those of an unsharded state get the group's.
	sharded, err := r.SaveSnapshot()
	check(r.t, err)
	for _, snapshot := range [][]byte{sharded, unsharded} {
		r.restore(snapshot)
		r.awaitUpload()
		for _, root := range []string{"a", "b", "c"} {
			r.operator().adoptWithID(root, 4, 2)
		}
		startTasks()
	}
}
