package simulation

import (
	"context"
	"errors"
	"hash/crc32"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal"
)

const (
	taskEnded    = "a task ended"
	taskRepeated = "a fault repeated the run of a task"
)

// maxTaskTime is the longest time that the provider takes to answer.
const maxTaskTime = 300 * time.Millisecond

// The request of a payment holds in Name the Request that its function done executes, and in
// Edition the time of the call that started it. The result is that Name.
var payment = understudy.NewTask[*typepb.Type, *wrapperspb.StringValue](paymentName, maxTimerDelay)

const paymentName = "payment"

// taskPrefix begins the ID of a request that a function done executes.
const taskPrefix = "task of "

// task returns the request that the function done of r's task executes.
func (r Request) task() Request {
	return Request{ID: taskPrefix + r.ID, Op: "read", Cell: r.Cell, Variant: Variant{Method: keyedDo}}
}

func (r Request) taskKey() string { return keyOf(r.Cell) + "/" + r.ID }

// A charge is the arguments of a payment. An entry that is lost and executed again has other ones.
type charge struct{ request, startedAt string }

func chargeOf(e Entry) charge { return charge{text(e.Request.task()), text(e.Now)} }

func startTask(ctx context.Context, e Entry) {
	c := chargeOf(e)
	payment.Start(ctx, understudy.Path(e.Request.taskKey()), &typepb.Type{Name: c.request, Edition: c.startedAt})
}

// runTask calls the provider, which loses a third of its first answers.
func (s *Service) runTask(ctx context.Context, key string, r *typepb.Type) (*wrapperspb.StringValue, error) {
	attempts := s.coverage.provider.receive(key, charge{r.GetName(), r.GetEdition()})
	hash := crc32.ChecksumIEEE([]byte(r.GetName()))
	lostAnswers := boolToInt(hash%3 == 0)
	s.coverage.add(taskRepeated, boolToInt(attempts > 1+lostAnswers))

	select {
	case <-time.After(time.Duration(hash) % maxTaskTime):
	case <-ctx.Done():
		return nil, ctx.Err()
	}

	if attempts <= lostAnswers {
		return nil, errors.New("the answer is lost")
	}
	return wrapperspb.String(r.GetName()), nil
}

// endTask adds an entry to the ledger, so the ledger's checks find a second commit.
func (s *Service) endTask(ctx context.Context, _ understudy.Path, _ *typepb.Type, r *wrapperspb.StringValue) error {
	_, err := s.do(ctx, r.GetValue())
	return err
}

// A provider records the attempts of tasks, outside all replicas. The zero value has none.
type provider struct {
	mu       sync.Mutex
	attempts map[string][]charge // by idempotency key
}

// receive records an attempt, and returns the number of attempts with its key.
func (p *provider) receive(key string, c charge) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.attempts == nil {
		p.attempts = map[string][]charge{}
	}
	p.attempts[key] = append(p.attempts[key], c)
	return len(p.attempts[key])
}

// checkTasks compares the provider's records with the ledger.
func (v *verifier) checkTasks() {
	p := &v.rec.Coverage.provider
	p.mu.Lock()
	defer p.mu.Unlock()

	// The provider executes each key once, so a payment must never have a second key.
	keys := map[string]string{}
	received := map[charge]bool{}
	for key, attempts := range p.attempts {
		for _, c := range attempts {
			if other := keys[c.request]; other != "" && other != key {
				v.failf("tasks: %s has the idempotency keys %s and %s", c.request, other, key)
			}
			keys[c.request] = key
			received[c] = true
		}
	}

	// Only what may lose a reply at Stable may lose the start of a task that has run, or a discard.
	loss := v.rec.Loss
	lostPower := loss.Possible && loss.Damaged && v.rec.Plan.Disks == journal.Async
	mayLoseEntries := lostPower || v.rec.Discarded != (span{})

	for _, e := range v.order {
		if !e.Request.Task {
			continue
		}
		hasCommitted := v.index[e.Request.task().ID] != 0
		mayBeDiscarded, isDiscarded := v.rec.Coverage.discards.find(e.Request.taskKey())
		v.rec.Coverage.add(taskEnded, boolToInt(hasCommitted))
		switch {
		case hasCommitted && !received[chargeOf(e)]:
			v.failf("tasks: the task of %+v has ended, but has not run", e)
		case hasCommitted && isDiscarded && !mayLoseEntries:
			v.failf("tasks: done has committed for %+v, although an operator has discarded its task", e)
		case !hasCommitted && !mayBeDiscarded:
			v.failf("tasks: the task of %+v has not ended", e)
		}
		delete(received, chargeOf(e))
	}
	for _, taken := range v.rec.TakenPlaces {
		v.failf("tasks: %s after all tasks have ended", taken)
	}

	if mayLoseEntries {
		return
	}
	for c := range received {
		v.failf("tasks: the provider has received %+v, which no call in the ledger has started", c)
	}
}
