package formats

import (
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/internal/format"
)

func runDenseCalls(r *recorder) {
	r.runDense(20, 130)
	r.resolveDeadLetters(retryLetters)
	r.restart()
	r.runDense(21, 70)
}

func runDenseFullGroup(r *recorder) {
	for i, sixteenths := range []int{14, 16, 18, 20} {
		r.fillTo(sixteenths)
		r.runDense(uint64(22+i), 30)
	}
}

func runDenseOwnState(r *recorder) { r.runDense(26, 70) }

// runDense is like runRandom, but its calls hold several keys, share a few idempotency keys, and
// often fail in a goroutine.
func (r *recorder) runDense(seed uint64, n int) {
	g := r.generator(seed)
	var earlier []func()
	for i := range n {
		pairs := []string{"user", pick(g, "", "ada")}
		if g.oneIn(2) {
			pairs = append(pairs, "idempotency-key", fmt.Sprint(seed, "-", i/6))
		}

		call := r.drawDenseCall(g, pairs)
		if len(earlier) > 0 && g.oneIn(6) {
			call = pick(g, earlier...)
		}
		earlier = append(earlier, call)

		r.calls.Go(call)
		time.Sleep(time.Duration(g.IntN(30_000)) * time.Microsecond)
	}
	r.calls.Wait()
}

func (r *recorder) drawDenseCall(g generator, pairs []string) func() {
	method := pick(g, "Run", "Run", "Run", "Claim", "Finish", "Global", "Post", "Serve", "Work", "ServeAll", "Chat")
	keys := pick(g, []string{"a"}, []string{"b"}, []string{"c"}, []string{"b", "a"}, []string{"a", "c", "b"})
	sc := scope{
		isGlobal: method == "Global" || method == "ServeAll",
		isStream: slices.Contains([]string{"Serve", "Work", "ServeAll", "Chat"}, method),
		depth:    1,
	}
	if sc.isStream && !sc.isGlobal { // such a stream has one key
		keys = keys[:1]
	}

	s := &script{Name: keys[0], Keys: keys, Ops: r.drawSteps(g, sc, keys)}
	if !sc.isStream {
		if g.oneIn(10) {
			s.Ops = slices.Insert(s.GetOps(), 0, do("turn.pad", "", format.MaxRecordedReply))
		}
		return func() { r.call(method, s, pairs...) }
	}

	scripts := []*script{s}
	if method == "Chat" {
		scripts = append(scripts, &script{Ops: append(r.drawSteps(g, sc, keys), send)})
	}
	timeout := pick(g, 30*time.Millisecond, time.Second, time.Second)
	return func() { r.open(r.callContext(timeout, pairs...), method, scripts...).finish() }
}

// drawSteps returns operations that each end with a write of the notes, so that a failure after it
// has something to roll back, and no result is lost.
func (r *recorder) drawSteps(g generator, sc scope, keys []string) (ops []*op) {
	for range 1 + g.IntN(3) {
		sc.key = pick(g, keys...)
		step := []*op{g.op(sc), g.op(sc), r.write(g.key(sc))}
		if g.oneIn(7) {
			step = append(step, pick(g, g.failure(sc), do("fail.panic", "", 0),
				do("fail.message", "\xff\xff", int(pick(g, codes.NotFound, codes.Aborted, codes.Unavailable)))))
		}

		ops = append(ops, pick(g, step, step, []*op{spawn(step...)}, []*op{detach(step...)})...)
	}
	return ops
}
