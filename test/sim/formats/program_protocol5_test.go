package formats

import (
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
)

// The program in this file reaches the entries of protocol 5 that an earlier release follows
// without their tables and handlers.

var addedDesc = testservice.Describe("programs.Added", testservice.Unary("Run", (*interpreter).run).Key("keys..."))

// runRollback deploys a release with a further table, timer and method, and rolls it back. A replay
// has the first release, and so carries them.
func runRollback(r *recorder) {
	first := r.release(true)
	added := r.release(true)
	s := newInterpreter(inTables, r.callee)
	added.Tables = append(added.Tables, rowTables[undeclaredTable], timers[undeclaredTimer].Handle(s.fire))
	added.Register = func(registrar grpc.ServiceRegistrar) {
		s.register(registrar)
		registrar.RegisterService(&addedDesc, s)
	}

	r.awaitUpload()
	check(r.t, r.Deploy(added))
	for range 2 { // the second call receives the recorded reply
		ctx := r.callContext(callTimeout, "idempotency-key", "added", "user", "ada")
		check(r.t, r.conn.Invoke(ctx, "/programs.Added/Run", onA(putRow(undeclaredTable, "a", new(row))), new(row)))
	}
	setTimer := func(key string, delayMs int, body ...*op) *op {
		return at(undeclaredTimer, do("timer.set", key, delayMs, body...))
	}
	r.run(setTimer("a/fires", 100, r.write("a/fired")), setTimer("a/fails", 100, failWith(codes.Aborted)),
		setTimer("a/waits", 15_000, r.write("a/late")), at(undeclaredTable, do("row.ttl", "a/expires", 15_000)))
	r.awaitUpload()

	check(r.t, r.Deploy(first))
	time.Sleep(time.Minute)
	r.run(r.write("a/rolled back"))
	r.awaitUpload()

	check(r.t, r.Deploy(added))
	r.run(r.write("a/upgraded"))
}
