package replica

import (
	"fmt"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// Env is a clock and a random source that need no context, for the hooks of an existing service:
// env.Now is a func() time.Time, and env is an [io.Reader]. In a deterministic handler they return
// the same values on every replica. Between turns, in side effects, and in ordinary and
// primary-only handlers they use the wall clock and crypto/rand, and do not advance the replicated
// sequence.
//
// An Env cannot tell which goroutine calls it. Use by code that runs during turns is therefore
// unsupported, although free of data races: a Read makes the replicas diverge. Such code includes
// read-only streams, background goroutines, server interceptors and, with [Tables], all reads.
// Serve fails if a method has keys, because turns then overlap.
//
// The service must not buffer random bytes between calls, because a replica that joins would lack
// the buffer.
type Env struct{ env *executor.Env }

// NewEnv returns the Env of the replica behind s. Call it before Serve, or in the function passed
// to [LogReplay]. It panics unless s is that function's argument or the result of
// [Replica.Registrar].
func NewEnv(s grpc.ServiceRegistrar) *Env {
	r, ok := s.(interface{ Env() *executor.Env })
	if !ok {
		panic(fmt.Sprintf("replica: NewEnv needs the result of Replica.Registrar, not a %T", s))
	}
	r.Env().Enable()
	return &Env{r.Env()}
}

// Now returns the time of the running turn, as understudy.Now does.
func (e *Env) Now() time.Time { return e.env.Now() }

// Read fills p with random bytes and never fails. Each turn has its own sequence, so do not buffer
// the bytes or seed a long-lived generator with them.
func (e *Env) Read(p []byte) (n int, err error) { return e.env.Read(p) }

// RecordWrite is like understudy.RecordWrite, for storage interfaces that pass no context. It
// returns FailedPrecondition unless a primary-only handler is running.
func (e *Env) RecordWrite(write []byte, change func() error) error {
	return e.env.Recorder().Record(write, change)
}

// WriteApplier must be implemented by the registered value of a service that has primary-only
// methods and no tables; see [WithPrimaryOnly].
type WriteApplier interface {
	// ApplyWrite makes the change that a handler on another replica passed to
	// understudy.RecordWrite. It is called once per write, in order, while no other turn or unary
	// read runs. It must be deterministic. After an error or a panic the replica is quarantined
	// until it has restored the primary's state.
	ApplyWrite(write []byte) error
}
