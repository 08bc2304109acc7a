package tasks

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/wrapperspb"
)

// A provider stands for a payment service. It executes each idempotency key once, and fails the
// test if a key returns with other arguments. It declines a request that contains "declined".
type provider struct {
	t     *testing.T
	delay time.Duration // of each answer

	losesFirstAnswers bool

	mu        sync.Mutex
	downUntil time.Time
	arguments map[string]string // by idempotency key
	executed  []string          // "OPERATION REQUEST"
	attempts  int
}

func newProvider(t *testing.T, delay time.Duration) *provider {
	return &provider{t: t, delay: delay, arguments: map[string]string{}}
}

// run returns the function run of a task that performs the operation.
func (p *provider) run(operation string) runFunc {
	return func(ctx context.Context, key string, request *text) (*text, error) {
		err := p.receive(key, operation+" "+request.Value)

		select {
		case <-time.After(p.delay):
		case <-ctx.Done():
			return nil, ctx.Err()
		}

		if strings.Contains(request.Value, "declined") {
			return wrapperspb.String("declined"), err
		}
		return wrapperspb.String(operation + " " + request.Value), err
	}
}

// receive executes a request unless it is a duplicate. It returns the error that the caller sees.
func (p *provider) receive(key, arguments string) error {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.attempts++
	if time.Now().Before(p.downUntil) {
		return errors.New("connection refused")
	}

	first, isDuplicate := p.arguments[key]
	if isDuplicate {
		if first != arguments {
			p.t.Errorf("the key %q came with %q, and then with %q", key, first, arguments)
		}
		return nil
	}

	p.arguments[key] = arguments
	p.executed = append(p.executed, arguments)
	if p.losesFirstAnswers {
		return errors.New("connection reset")
	}
	return nil
}

func (p *provider) failFor(d time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.downUntil = time.Now().Add(d)
}

// wantExecuted fails the test unless the provider has executed exactly these operations.
func (p *provider) wantExecuted(want ...string) {
	p.t.Helper()
	p.mu.Lock()
	defer p.mu.Unlock()

	got := slices.Sorted(slices.Values(p.executed))
	slices.Sort(want)
	if !slices.Equal(got, want) {
		p.t.Errorf("the provider has executed\n%.60q, want\n%.60q", got, want)
	}
}

func (p *provider) wantAttempts(want int) {
	p.t.Helper()
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.attempts != want {
		p.t.Errorf("the provider has received %d attempts, want %d", p.attempts, want)
	}
}
