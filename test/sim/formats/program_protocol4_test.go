package formats

import (
	"time"

	"google.golang.org/grpc/codes"
)

// The programs in this file reach the entries of protocol 4 that carry an outcome.

// runOrdinary logs an outcome of each kind of handler, with each kind of ending.
func runOrdinary(r *recorder) {
	post := func(ops ...*op) *op { return do("effect.post", "", 0, ops...) }
	start := func(key string, done ...*op) *op { return do("task.start", key, 0, done...) }

	r.call("Run", labeled("call", observe, do("turn.metadata", "value", 0), r.write("a/call")),
		"user", "ada", "note", "n")
	r.run(at(indexedTable, do("row.ttl", "a/expires", 500)), at(shortTopic, do("topic.append", "a", 5)))
	r.call("Global", onA(observe, r.write("b")))
	r.run(do("effect.do", "read", 5), do("effect.call", "Read", 0), r.write("a/after reads"))
	r.run(do("row.fill", "a/large", 200<<10))

	// These kinds of handler keep their entries, and share keys with the ordinary ones.
	r.call("Named", onA(observe, pay, r.write("a")))
	r.call("Decide", onA(observe, pay, r.write("a")))
	r.background(func() { r.stream("Serve", onA(do("stream.wait", "a/woken", 0), observe, send)) })
	r.background(func() { r.run(do("fail.retry", "a/woken", 1_000_000), r.write("a/retried")) })
	r.run(r.write("a/woken"))
	r.calls.Wait()

	// These calls fail.
	r.run(r.write("a/rolled back"), post(), failWith(codes.NotFound))
	r.run(r.write("b/uncovered"))
	r.run(observe, do("fail.details", "", 0))
	r.run(r.write("a/panicked"), do("fail.panic", "", 0))

	// The second attempt of each pair receives the recorded reply.
	library := r.conn
	for _, client := range []string{"library", "stock"} {
		for range 2 {
			r.call("Run", labeled(client, observe, r.write("a/"+client)), "idempotency-key", client, "user", "bob")
			r.call("Run", onA(failWith(codes.NotFound)), "idempotency-key", client+" fails")
		}
		r.conn = r.DialStock("stock-"+client, []int{0})
	}
	r.conn = library

	// The callee's handlers are ordinary too.
	r.run(post(observe, r.write("a/by an ordinary receiver")), post(do("fail.panic", "", 0)), post(r.write("a/next")))

	r.run(do("timer.set", "a/fires", 100, observe, r.write("a/fires/by itself"), post(),
		do("timer.set", "a/fires", 100)))
	r.run(do("timer.set", "a", 100, observe, r.write("a/by an ordinary timer")))
	r.run(do("timer.set", "a/fails", 100, failWith(codes.Aborted)),
		do("timer.set", "a/panics", 100, do("fail.panic", "", 0)))
	r.run(start("a/by an ordinary done", observe, post()), start("a/fails"),
		start("a/done fails", failWith(codes.Aborted)))
	time.Sleep(5 * time.Second)

	r.restart()
	r.InitShards()
	r.AddShard("other", 1).TakeKeys("a")
	r.call("Run", labeled("library", observe, r.write("a/library")), "idempotency-key", "library", "user", "bob")
	r.run(observe, r.write("a/moved"))
}

// runOrdinaryFullGroup lets the quota refuse the outcomes of a call and of a timer.
func runOrdinaryFullGroup(r *recorder) {
	grow := do("row.fill", "a/large", 2*smallQuota)
	r.run(r.write("a/spare"), do("timer.set", "a", 1000, grow))
	r.call("Run", labeled("refused run", grow))
	time.Sleep(2 * time.Second)

	// A full group still lets a call free space.
	r.fillTo(17)
	r.run(r.write("a/small"))
	r.run(do("effect.post", "", 0))
	r.run(do("row.delete", "a/spare", 0))
	r.call("Run", on("ballast", do("scan.clear", "ballast", 0)))
	r.run(r.write("a/small"))
	time.Sleep(20 * time.Second)
}

// runOrdinaryRestore restores a timer whose run may repeat a task and a one-way call.
func runOrdinaryRestore(r *recorder) {
	r.run(do("timer.set", "a", 1000, do("task.start", "a/held by a run", 0),
		do("effect.post", "", 0, r.write("a/held"))))
	snapshot, err := r.SaveSnapshot()
	check(r.t, err)

	r.restore(snapshot)
	time.Sleep(40 * time.Second)
	r.resolveDeadLetters(retryLetters)
	r.run(at(shortTopic, do("topic.append", "a", 1)), do("topic.read", "a", 0))
}

func runOrdinaryRandom(r *recorder) {
	r.runRandom(40, 120)
	r.restart()
	r.runRandom(41, 40)
}
