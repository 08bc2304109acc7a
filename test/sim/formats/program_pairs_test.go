package formats

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// The programs in this file combine two things that are simple on their own, because the order in
// which a replica handles them decides the result.

func block(ops ...*op) *op { return do("block", "", 0, ops...) }

// spawn executes ops in one goroutine, and waits for it.
func spawn(ops ...*op) *op { return do("turn.go", "", 1, block(ops...)) }

// detach executes ops in one goroutine, and does not wait for it.
func detach(ops ...*op) *op { return do("turn.go", "", 0, block(ops...)) }

// labeled returns a script under the key "a" that an event can recognize.
func labeled(label string, ops ...*op) *script {
	s := onA(ops...)
	s.Id = []byte(label)
	return s
}

// runEndings ends handlers and their goroutines in each way, while they have uncommitted writes.
func runEndings(r *recorder) {
	hasTables := r.program.kind == inTables

	// A write of the value that a row already has would hide a missing rollback.
	writes := 0
	write := func() *op {
		writes++
		return block(observe, r.write(fmt.Sprint("a/", writes%7)), do("timer.at", "a/timer", 1<<32+writes))
	}
	wait := do("stream.wait", "a/never", 20)
	receive := do("stream.receive", "", 0)

	for _, end := range []*op{
		block(), failWith(codes.NotFound), do("fail.panic", "", 0), do("fail.exit", "", 0),
		do("fail.retry", "a/never", 1000), at(undeclaredTimer, do("timer.due", "a", 0)),
	} {
		for _, ops := range [][]*op{
			{write(), end},
			{write(), spawn(write(), end), write()},
			{write(), detach(write(), end), write()},
			{detach(write(), pay, write()), write(), end},
			{spawn(write(), spawn(write(), end), write()), pay, write()},
		} {
			s := labeled("goroutine "+end.GetName(), ops...)
			r.call("Run", s)
			r.stream("Serve", s)
			r.run(do("timer.set", "a", 0, ops...))
			time.Sleep(20 * time.Millisecond)
			r.run(do("timer.cancel", "a", 0))
		}

		// Each operation of a stream commits the writes before it.
		for _, commit := range []*op{send, wait, receive, do("stream.header", "", 0), do("stream.invalid", "", 0)} {
			r.stream("Chat", onA(write(), commit, write(), end), onA(write()))
			r.stream("Chat", onA(detach(write(), commit, write(), end), write(), wait, write(), send), onA(write()))
		}

		// The handler cleans up after its client has canceled the call.
		for _, method := range []string{"Serve", "ServeAll"} {
			blocked := do("stream.wait", "a/never", 0)
			ctx, cancel := context.WithCancel(r.callContext(callTimeout))
			r.open(ctx, method, onA(detach(blocked, write()), write(), blocked, write(), send, write(), end))
			cancel()
			time.Sleep(50 * time.Millisecond)
		}

		if hasTables {
			r.call("Post", onA(write(), do("effect.post", "", 0), spawn(write(), end)))
			r.stream("Serve", onA(write(), do("effect.post", "", 0), spawn(do("effect.post", "", 0), end), send))
		}
	}
}

// runTwoErrors gives a handler each ordered pair of reasons to fail.
func runTwoErrors(r *recorder) {
	first := []*op{
		do("row.get", "b", 0), do("row.get", "", 0), at(undeclaredTable, do("row.put", "b", 0)),
		do("row.fill", "a/huge", 2*smallQuota), putRow(plainTable, "a", &row{Child: new(row)}),
		do("turn.invalid", "", 0), spawn(do("fail.panic", "", 0)), detach(do("fail.exit", "", 0)),
	}
	last := []*op{
		do("fail.message", "last", int(codes.NotFound)), failWith(codes.Unavailable), do("fail.wait", "last", 1),
		do("fail.panic", "", 0), do("fail.exit", "", 0),
	}

	for _, a := range first {
		for _, b := range slices.Concat(first, last) {
			s := onA(do("turn.metadata", "m", 0), a, b)
			r.call("Run", s)
			r.stream("Serve", s)
			r.run(pay, a, b)
		}
	}

	// One operation has two invalid arguments.
	for _, key := range []string{"", "b", "b//", "a/\x00", "b/\x00"} {
		for _, o := range []*op{
			at(undeclaredTable, do("row.ttl", key, -1)), at(plainTable, do("row.ttl", key, 1<<50)),
			do("row.put", key, 0), do("row.fill", key, format.MaxValue+1),
			at(undeclaredTable, do("scan.table", key, 0)),
			at(undeclaredTimer, do("timer.at", key, 1<<60)), at(len(indexes)-1, do("scan.index", key, 0)),
			do("topic.append", key, 1),
		} {
			r.run(o)
		}
	}
}

// runMessages covers the text of a handler's own errors, wherever a replica stores it.
func runMessages(r *recorder) {
	failures := []*op{
		do("fail.wrapped", "", int(codes.NotFound)), do("fail.wrapped", "", int(codes.Unavailable)),
		do("fail.canceled", "", 0), do("fail.ok", "", 0), do("fail.message", "unknown code", 99),
		do("fail.wait", "cause", 1), do("fail.long", "", 3000), do("fail.long", "", format.MaxRecordedReply),
	}
	for _, text := range []string{"\xff\xfe", "", "a\xe2\x82b\xed\xa0\x80\xc0", " é\uFFFD\u00a0%41\x00\n "} {
		failures = append(failures, do("fail.message", text, int(codes.NotFound)), do("fail.text", text, 0))
		r.run(do("effect.message", text, int(codes.NotFound)), do("effect.message", text, int(codes.Unavailable)))
	}

	for i, failure := range failures {
		s := onA(do("turn.metadata", "m", 0), failure)
		for _, method := range []string{"Run", "Run", "Decide", "Decide"} {
			r.call(method, s, "idempotency-key", fmt.Sprint(method, i))
		}
		r.stream("Serve", s)
		r.run(do("effect.relay", "", 0, failure), do("effect.post", "", 0, failure))
		r.run(do("timer.set", "a", 0, failure))
		time.Sleep(20 * time.Millisecond)
		r.run(do("timer.cancel", "a", 0))
	}

	for _, name := range []string{"A", "\xff\xfe", "k\xff", "grpc-status", "understudy-x", "idempotent-replayed", "k"} {
		pairs := do("turn.pairs", name, 0)
		r.call("Run", onA(pairs, pairs), "idempotency-key", fmt.Sprintf("%x", name))
		r.stream("Serve", onA(pairs, do("stream.trailer", name, 0), send, pairs))
	}
}

// runReusedKeys crosses the ways to end a call with the ways to use its idempotency key again.
func runReusedKeys(r *recorder) {
	large := do("turn.pad", "", format.MaxRecordedReply)
	for i, ops := range [][]*op{
		{observe, do("turn.metadata", "m", 0)}, {large}, {large, do("fail.details", "", 0)},
		{pay, failWith(codes.NotFound)}, {pay, failWith(codes.Unavailable)}, {do("fail.panic", "", 0)},
		{do("fail.retry", "a/never", 1000)}, {do("effect.do", "slow", 200)},
	} {
		for _, method := range []string{"Run", "Decide", "Global", "Post", "Serve"} {
			use := func(method string, s *script, user string) {
				pairs := []string{"idempotency-key", fmt.Sprint(i), "user", user}
				if method == "Serve" {
					r.open(r.callContext(callTimeout, pairs...), method, s).finish()
					return
				}
				r.call(method, s, pairs...)
			}

			// Each principal has its own keys. A slow first call is still parked at the second.
			user := method
			r.background(func() { use(method, onA(ops...), user) })
			use(method, labeled("other", ops...), user)
			use(method, onA(ops...), user)
			use("Claim", on("b", ops...), user)
			use("Serve", onA(ops...), user)
			r.calls.Wait()
		}
	}
}

// runSeveralKeys makes calls whose first, last, smallest and largest keys differ.
func runSeveralKeys(r *recorder) {
	post := do("effect.post", "", 0, observe)
	for i, keys := range [][]string{
		{"a", "b"}, {"b", "a"}, {"b", "c", "a"}, {"a/x", "b/y", "a"}, {"b/y", "a/x", "b/y"}, {"a/x", "a/y"},
	} {
		var writes []*op
		for _, key := range keys {
			writes = append(writes, observe, r.write(key), at(indexedTable, do("row.ttl", key+"/ttl", 50)),
				at(shortTopic, do("topic.append", key, 1)))
		}

		// A timer's handler holds the keys of the call that has set it.
		ops := slices.Concat(writes, []*op{post, pay, post})
		for _, key := range keys {
			ops = append(ops, do("timer.set", key+"/timer", 30, append(slices.Clone(writes), post)...))
		}

		for _, method := range []string{"Run", "Decide", "Post", "Global"} {
			r.call(method, &script{Keys: keys, Ops: ops}, "idempotency-key", fmt.Sprint(method, i))
			time.Sleep(100 * time.Millisecond)
		}
	}

	// These turns end in the opposite order, and so do the side effects in each.
	for i, key := range []string{"a", "b", "c"} {
		delay := 300 - 100*i
		effects := do("turn.go", "", 2, block(do("effect.do", "pay", delay), observe, r.write(key)),
			block(do("effect.do", "pay", delay/2), observe, post))
		s := on(key, at(shortTopic, do("topic.append", key, 1)), effects, do("timer.set", key, 1))
		r.background(func() { r.call("Run", s, "idempotency-key", key) })
	}
}

// runOverShare makes the primary abort streams whose client does not read them.
func runOverShare(r *recorder) {
	s := onA(do("stream.fill", "", 3<<20), do("stream.wait", "a/never", 0), observe, r.write("a/evicted"))
	for range 5 {
		r.open(r.callContext(time.Second), "Serve", s)
	}
	time.Sleep(2 * time.Second)
}

// runResumed restores a shard that has parked turns, and streams that deviate while they resume.
func runResumed(r *recorder) {
	r.InitShards()
	r.operator().export("gone", 2)

	// A resumed handler repeats the whole block in which it was blocked.
	ctx := r.callContext(time.Minute)
	wait := do("stream.wait", "a/go", 0)
	clearNotes := do("turn.pad", "", 0) // they would differ by how often the block has run
	var streams []clientStream
	for _, repeated := range []*op{
		block(), r.write("a/repeated"), do("timer.at", "a", 1<<32), send, do("stream.header", "", 0), detach(wait),
	} {
		s := onA(block(repeated, wait), clearNotes, observe, r.write("a/after"), send)
		streams = append(streams, r.open(ctx, "Serve", s))
	}

	slow := do("effect.do", "slow", 30_000)
	for i, ops := range [][]*op{
		{do("turn.go", "", 2, slow, block(pay, observe, r.write("0"))), do("scan.table", "0", 0)},
		{do("effect.post", "", 0), do("timer.set", "1", 1), do("turn.metadata", "m", 0), slow},
		{r.write("2"), slow, do("fail.panic", "", 0)},
	} {
		key := fmt.Sprint(i)
		r.background(func() { r.call("Run", on(key, ops...), "idempotency-key", key) })
	}

	r.restart()
	r.run(r.write("a/go"))
	for _, s := range streams {
		s.finish()
	}
	time.Sleep(40 * time.Second)
}

// runOrderedReads separates the client from a backup, so that the primary must log its reads.
func runOrderedReads(r *recorder) {
	r.Start(r.AddReplica())
	r.AwaitInSync(2)
	r.call("Run", onA(r.write("a")), "idempotency-key", "used")

	r.Network().Refuse(simnet.Link{From: "client", To: "replica1"})
	r.Network().Reset("client", "replica1")
	for _, o := range []*op{do("row.get", "a", 0), r.write("a/read"), failWith(codes.NotFound), observe} {
		time.Sleep(200 * time.Millisecond)
		r.call("Read", onA(o))
		r.call("Read", onA(o), "idempotency-key", "used")
		r.run(observe, r.write("a"))
	}
}

// runLoweredKeep applies each operation of a topic while it has more events than it keeps.
func runLoweredKeep(r *recorder) {
	for _, events := range []int{1, 2, 10, 40} {
		for _, verb := range []string{"append", "ttl", "delete", "read"} {
			key := fmt.Sprint("a/", verb, events)
			r.run(at(longTopic, do("topic.append", key, events)))
			r.run(at(shortenedTopic, do("topic."+verb, key, 1)))

			// A release may raise keep again, and then sees what the operation has left.
			r.run(at(shortenedTopic, do("topic.read", key, 0)), at(longTopic, do("topic.read", key, 0)))
			r.run(at(longTopic, do("topic.append", key, 1)), at(longTopic, do("topic.read", key, 0)))
		}
	}
}

// runAborted uses each operation in a stream that its client has canceled, or let time out.
func runAborted(r *recorder) {
	r.run(r.write("a/present"))
	ops := []*op{
		send, do("stream.receive", "", 0), do("stream.header", "", 0), do("stream.invalid", "", 0),
		do("stream.deadline", "", 0), do("turn.metadata", "m", 0), observe, pay, do("effect.call", "Run", 0),
		do("effect.post", "", 0), spawn(send), do("timer.set", "a/timer", 3_600_000),
	}
	for _, timeout := range []int{-1, 0, 5} {
		ops = append(ops, do("stream.wait", "a/never", timeout), do("stream.wait", "a/present", timeout))
	}

	const timeout = 100 * time.Millisecond
	for _, o := range ops {
		s := onA(do("stream.wait", "a/never", 0), o, r.write("a/aborted"))
		r.open(r.callContext(timeout), "Serve", s)
		time.Sleep(2 * timeout)

		ctx, cancel := context.WithCancel(r.callContext(callTimeout))
		r.open(ctx, "Chat", s)
		cancel()
		time.Sleep(timeout)
	}
}

// runLateErrors exceeds the limits of a transaction after each kind of side effect. The effect
// decides whether the error may claim that nothing was executed.
func runLateErrors(r *recorder) {
	var tooManyWrites []*op
	for i := range 4 {
		tooManyWrites = append(tooManyWrites, do("row.fill", fmt.Sprint("a/", i), format.MaxWrites/4))
	}
	failures := []*op{
		block(tooManyWrites...), do("row.fill", "a", format.MaxValue), do("row.get", "b", 0),
		at(undeclaredTable, do("row.put", "a", 0)),
	}

	for i, before := range []*op{block(), pay, do("effect.call", "Run", 0), do("effect.post", "", 0)} {
		for j, failure := range failures {
			r.run(before, failure)
			for range 2 {
				r.call("Run", onA(before, failure), "idempotency-key", fmt.Sprint(i, j))
			}
		}
	}
}

// runEndedSession stops the group until the callee has expired a session that has open calls.
func runEndedSession(r *recorder) {
	post := do("effect.post", "", 0, do("effect.do", "slow", 10_000))
	for _, key := range []string{"a", "b"} {
		nested := do("effect.call", "Run", 0, do("effect.do", "slow", 10_000))
		r.background(func() { r.call("Run", on(key, post, nested, r.write(key))) })
	}
	r.run(post)

	r.awaitUpload()
	r.Kill(0)
	time.Sleep(5 * time.Minute)
	r.Start(0)
	r.Primary()
	time.Sleep(time.Minute)
	r.run(do("effect.call", "Run", 0), do("effect.post", "", 0))
}

// runChangedKeys logs the schema of a second release while the group has idempotency records.
func runChangedKeys(r *recorder) {
	use := func() { r.call("Run", onA(observe), "idempotency-key", "before") }
	use()
	r.beginEdits()
	check(r.t, r.Deploy(r.release(true)))
	use()
}
