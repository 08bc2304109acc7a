package understudytest

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/replay"
)

// A Send reports a request to [Retries]. Call it from your fake of an outside system, such as a
// payment provider, with the idempotency key and the arguments of each request that has an effect.
// Fail the request if it returns an error. It compares arguments by their format %+v, so pass
// values and messages, and no structs that contain pointers. It is safe for concurrent use.
type Send func(idempotencyKey string, arguments ...any) error

// Retries checks one rule in a unit test: each request that is passed to send comes from the
// function run of an understudy.Task, and run is repeatable. Let the tasks end, and call check as
// the test's last step, while the fake is still in place. Until then send returns nil.
//
// check stops the unit, the groups [Beside] it and their clients. It then calls run again for each
// task that has run, so the fake must give a repeated request its first answer. run must
//
//   - send the same keys with the same arguments at once, and nothing else a month later;
//   - send other keys if it receives another idempotency key; and
//   - return an error, and send nothing new, if the answers to one of its keys are lost.
//
// The test also fails if it sends nothing, sends one key with different arguments, or omits check.
//
// Retries causes no failover and no restore, and does not check the function done. It misses
//
//   - a wrong key for Task.Start: one that repeats, a counter in a client's call, or the time or a
//     random number in a timer, of which understudyvet reports the last;
//   - a request that changes only with the process, such as a key that contains the process's ID,
//     or with the release or the year; and
//   - a run that goes wrong only after several failures, for example by giving up at the third.
//
// If run calls another group, call send in a client interceptor. check stops that group, so let the
// interceptor answer in its place if run sends more after the call.
//
// It fails these services although they can be correct, so do not pass their requests to send:
//
//   - a side effect that sends constant arguments, also in a primary-only handler;
//   - a run that takes the key from a unique ID in its request, or whose receiver has no keys;
//   - a run that first asks the receiver, and skips a request that has arrived before;
//   - a run that is best-effort, or whose deadline has passed before check.
func Retries(t testing.TB) (send Send, check func(*Unit)) {
	r := &retries{t: t, first: requests{}}
	t.Cleanup(func() {
		if !r.isChecked && !t.Failed() && !t.Skipped() {
			t.Errorf("understudytest: the test has not called the function check that Retries returns")
		}
	})
	return r.send, r.check
}

const (
	// retryDelay changes each field of the time and the date, except the year.
	retryDelay = 32*24*time.Hour + time.Hour + time.Minute + time.Second + time.Millisecond
	// breakerDelay lets a circuit breaker forget the lost answers of the previous repetition.
	breakerDelay = 2 * time.Minute
	// maxLostAnswers exceeds the retries of any SDK. Without a limit, a run that retries without a
	// pause would keep fake time from reaching its deadline.
	maxLostAnswers = 1000
	// otherKey stands for the idempotency key of another task.
	otherKey = "0123456789abcdef0123456789abcdef"
)

// requests maps idempotency keys to formatted arguments.
type requests map[string]string

func (r requests) keys() []string { return slices.Sorted(maps.Keys(r)) }

// retries holds the state of one call to Retries.
type retries struct {
	t         testing.TB
	isChecked bool

	mu      sync.Mutex
	first   requests    // from before check; constant once current is set
	current *repetition // nil before check
}

// A repetition is an attempt of a task that check makes.
type repetition struct {
	losses map[string]int // how many more answers to lose, by idempotency key
	sent   requests
	err    error // of run
}

func (r *retries) send(key string, arguments ...any) error {
	formatted := formatArguments(arguments)
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.current == nil {
		if first, isKnown := r.first[key]; isKnown && first != formatted {
			r.t.Errorf("understudytest: idempotency key %q was sent with %s, and then with %s; "+
				"each operation needs its own key, and must keep its arguments", key, first, formatted)
		}
		r.first[key] = formatted
		return nil
	}

	r.current.sent[key] = formatted
	if r.current.losses[key] > 0 {
		r.current.losses[key]--
		return status.Error(codes.DeadlineExceeded, "understudytest: the answer was lost")
	}
	return nil
}

// begin directs all further requests to rep.
func (r *retries) begin(rep *repetition) {
	r.mu.Lock()
	defer r.mu.Unlock()
	rep.sent = requests{}
	r.current = rep
}

// repeat makes one attempt of a task, in which it loses the given numbers of answers.
func (r *retries) repeat(task replay.Task, idempotencyKey string, losses map[string]int) *repetition {
	rep := &repetition{losses: losses}
	r.begin(rep)
	rep.err = task.Run(r.t.Context(), idempotencyKey)
	time.Sleep(time.Second)  // for a rate limiter, and for goroutines that run has left behind
	r.begin(new(repetition)) // a later request must not change the result
	return rep
}

func (r *retries) check(u *Unit) {
	r.t.Helper()
	r.isChecked = true

	// A running replica would send requests of its own, and wake millions of times in a month.
	u.Cluster.units.stopAll()
	r.begin(new(repetition))
	if err := r.findFault(u.Cluster.units.listTasks()); err != nil {
		r.t.Errorf("understudytest: %v", err)
	}
}

// findFault returns only the first fault, because the others tend to follow from it.
func (r *retries) findFault(tasks []replay.Task) error {
	if len(r.first) == 0 {
		return errors.New("the service has sent nothing; call Send from the fake of the outside system")
	}

	// Repeat all tasks before losing any answer, which takes minutes in which a deadline may pass.
	unclaimed := maps.Clone(r.first)
	sent := make([]requests, len(tasks))
	for i, task := range tasks {
		sent[i] = r.repeat(task, task.IdempotencyKey, nil).sent
		if err := r.compare(task, sent[i]); err != nil {
			return err
		}

		others := r.repeat(task, otherKey, nil).sent
		for _, key := range sent[i].keys() {
			if _, isSame := others[key]; isSame {
				return fmt.Errorf("%v sends the key %q whatever its idempotency key is; use the key that run receives",
					task, key)
			}
			delete(unclaimed, key)
		}
	}
	if keys := unclaimed.keys(); len(keys) > 0 {
		return fmt.Errorf("%s was sent with idempotency key %q, but no task sends it again; send it from the function "+
			"run of an understudy.Task, in every attempt, and not from a handler or a side effect",
			unclaimed[keys[0]], keys[0])
	}

	for i, task := range tasks {
		for _, key := range sent[i].keys() {
			if err := r.loseAnswers(task, key); err != nil {
				return err
			}
		}
	}

	time.Sleep(retryDelay)
	for _, task := range tasks {
		if err := r.compare(task, r.repeat(task, task.IdempotencyKey, nil).sent); err != nil {
			return err
		}
	}
	return nil
}

// loseAnswers checks an attempt in which the request with the given key gets no answer.
func (r *retries) loseAnswers(task replay.Task, key string) error {
	rep := r.repeat(task, task.IdempotencyKey, map[string]int{key: maxLostAnswers})
	time.Sleep(breakerDelay)

	var err error
	arguments, isSent := rep.sent[key] // run may have given up by now
	if isUnanswered := isSent && rep.losses[key] > 0; isUnanswered && rep.err == nil {
		err = fmt.Errorf("%v has ended although the answer to %s was lost; return the error from run", task, arguments)
	}
	return cmp.Or(r.compare(task, rep.sent), err)
}

// compare checks that each request of a repetition was also sent before check.
func (r *retries) compare(task replay.Task, sent requests) error {
	for _, key := range sent.keys() {
		switch first, isKnown := r.first[key]; {
		case !isKnown:
			return fmt.Errorf("%v is retried with the new idempotency key %q for %s; use the key that run receives, "+
				"send the same in every attempt, and let the task end before check", task, key, sent[key])
		case first != sent[key]:
			return fmt.Errorf("%v has sent %s, and is retried with %s; take all arguments from the task's request",
				task, first, sent[key])
		}
	}
	return nil
}

// formatArguments shows a body as text, and quotes text so that its boundaries count.
func formatArguments(arguments []any) string {
	var parts []string
	for _, argument := range arguments {
		switch argument.(type) {
		case string, []byte:
			parts = append(parts, fmt.Sprintf("%q", argument))
		default:
			parts = append(parts, fmt.Sprintf("%+v", argument))
		}
	}
	return fmt.Sprint(parts)
}
