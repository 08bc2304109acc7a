package replica

import (
	"errors"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// LogReplay declares a service that has a constructor, but whose state cannot be saved. Every
// replica retains all writing calls since the group was created. A joining replica executes them on
// a new instance, and does not join if a reply differs from the original. Side effects are not
// repeated. Ordered streams that stay open are aborted so that a replica can join.
//
// register must create all replicated services in their initial state and register them. Call it
// once yourself with [Replica.Registrar]; the replica calls it again for each replay. Instances
// must share no state. When the replica discards a registered value, it calls the value's method
// Close() or Close() error, if there is one. An unreplicated service keeps its first value, and the
// replica ignores the values that later calls of register pass for it.
//
// A read-only method is not logged, so any change that it makes is lost in a failover. The replica
// warns of each read-only method with a client stream, whose messages often change the state.
//
// maxBytes limits the log, which is kept in memory in addition to [WithMemoryLimit]. Replicas log a
// warning at three quarters of it. At the limit new writing calls fail with ResourceExhausted,
// while reads and joins still work, so a rolling restart can raise it. If timers, sessions and open
// streams then add another maxBytes (at least 128 MiB), the log is dropped and joins fail. See
// [Status.ReplayLogBytes].
//
// The log never shrinks, and the time to join grows with it, so raise maxBytes before the log
// reaches it. One nondeterministic reply prevents all later joins, and all restarts from a journal.
// Declare such a method read-only or primary-only, or reject it in a server interceptor. Every
// later release must also reproduce the replies of the whole log, and execute calls faster than
// they arrive.
//
// Sessions add to the log too. At the limit, even a retry with an idempotency key fails. With a
// journal, each checkpoint holds the whole log, and aborts the ordered streams that stay open.
// Close must not wait for running handlers, and no unreplicated service may use the discarded
// value. A test uses understudytest.LogReplay.
//
// [New] fails if register is nil or maxBytes is not positive.
func LogReplay(register func(grpc.ServiceRegistrar), maxBytes int) Kind {
	return Kind{replay: &logReplay{register, maxBytes}}
}

type logReplay struct {
	register func(grpc.ServiceRegistrar)
	maxBytes int
}

func (l *logReplay) newState() (Snapshotter, error) {
	if l.register == nil || l.maxBytes <= 0 {
		return nil, errors.New("LogReplay needs a function and a positive limit")
	}
	return executor.NewReplayLog(l.register, l.maxBytes), nil
}

func (r *Replica) replayLogBytes() int {
	h, _ := r.config.State.(*executor.ReplayLog)
	return h.Size()
}
