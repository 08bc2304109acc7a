package formats

import (
	"fmt"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// The programs in this file reach what protocol 4 has changed for pending work and for the calls of
// tasks.

// runHeldMessages sends calls of an outbox with each mark, before and after the activation.
// Their handlers start tasks, with and without random numbers.
func runHeldMessages(r *recorder) {
	sendAll := func(age string) {
		for _, mark := range []wire.MayHaveRun{
			wire.FirstRun, wire.TasksMayHaveRun, wire.ForeignCallsMayHaveRun, wire.AllCallsMayHaveRun,
		} {
			key := fmt.Sprint("a/", age, " ", mark, " hold")
			s := onA(do("task.start", key+" before", 0), observe, do("task.start", key, 0), do("effect.post", "", 0))
			r.call("Run", s, wire.MessageKey, key, wire.MessageKey, string(mark))
		}
	}

	sendAll("old")
	r.activate()
	sendAll("new")
}

// runHeldResults sends held calls whose handlers start a task after each kind of result. Only a
// result with content holds that task back.
func runHeldResults(r *recorder) {
	results := []*op{
		do("effect.empty", "", 0), pay, do("effect.message", "text", int(codes.NotFound)),
		do("effect.call", "Read", 0), do("effect.post", "", 0),
	}
	sendAll := func(age string) {
		for _, result := range results {
			key := fmt.Sprint("a/", age, " ", result.GetName())
			s := onA(result, do("task.start", key, 0))
			r.call("Run", s, wire.MessageKey, key, wire.MessageKey, string(wire.TasksMayHaveRun))
		}
	}

	sendAll("old")
	r.activate()
	sendAll("new")
}

// runUnfinishedAtLoss leaves a stream and a timer open at a checkpoint. Its edit marks them as a
// forced recovery does.
func runUnfinishedAtLoss(r *recorder) {
	cleanup := func(key string) *script {
		return onA(do("stream.wait", "a/never", 20_000), do("timer.set", key+" now", 0),
			do("timer.set", key+" later", 3_600_000), observe, do("task.start", key, 0))
	}
	r.open(r.callContext(time.Minute), "Serve", cleanup("a/unfinished"))
	r.call("Run", on("t", do("timer.set", "t", 1, do("effect.do", "slow", 15_000), failWith(codes.Unavailable))))

	r.beginEdits()
	r.open(r.callContext(time.Minute), "Serve", cleanup("a/fresh"))
	time.Sleep(21 * time.Second)
	r.call("Run", on("t", do("timer.cancel", "t", 0)))
}

var lossEdits = map[string]edit{
	"forced": func(h *pb.CheckpointHeader, _ []int64) {
		h.Discarded = &pb.Discarded{UnfinishedUpTo: h.GetExecuted()}
	},
}

// runTaskErrors repeats the failed calls of a task, before and after the activation.
func runTaskErrors(r *recorder) {
	failAll := func(age string) {
		for _, failure := range []*op{
			failWith(codes.Unknown), failWith(codes.Internal), failWith(codes.NotFound), do("fail.panic", "", 0),
		} {
			label := fmt.Sprint(age, " ", failure.GetName(), " ", codes.Code(failure.GetN()))
			scripts := []*script{labeled(label, failure), labeled("nested", do("effect.call", "Run", 0), failure)}
			for i, s := range scripts {
				for _, method := range []string{"Run", "Run", "Decide", "Decide"} {
					r.call(method, s, "idempotency-key", fmt.Sprint(label, method, i), wire.TaskKey, wire.TaskMark)
				}
			}
		}
	}

	failAll("old")
	r.activate()
	failAll("new")
}

// runTaskMethods changes the keys of one method, while tasks have records of that one and another.
func runTaskMethods(r *recorder) {
	callAll := func() {
		for _, method := range []string{"Run", "Rekeyed"} {
			r.call(method, onA(observe), "idempotency-key", method, wire.TaskKey, wire.TaskMark)
		}
	}

	callAll()
	r.awaitUpload()
	check(r.t, r.Deploy(r.release(true)))
	r.InitShards()
	r.AddShard("other", 1).TakeKeys("a")
	callAll()
}
