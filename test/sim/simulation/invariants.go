package simulation

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"
)

// invariantInterval is how often the replicas check their structures. A restore rebuilds those, so
// a check at the end alone would miss the earlier damage.
const invariantInterval = 500 * time.Millisecond

// invariants makes the replicas check their own structures, such as the tallies of idempotency
// records. The zero value is ready to use, and it is safe for concurrent use.
type invariants struct {
	mu         sync.Mutex
	validators map[string]func() error // by host, of its latest process
	violations map[string]error        // by host, the first one
}

// add is the argument of understudytest.OnValidator. It checks the host's previous process for the
// last time.
func (in *invariants) add(host string, validate func() error) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.validators == nil {
		in.validators = map[string]func() error{}
		in.violations = map[string]error{}
	}
	if in.validators[host] != nil {
		in.checkHost(host)
	}
	in.validators[host] = validate
}

// checkHost requires in.mu.
func (in *invariants) checkHost(host string) {
	if err := in.validators[host](); err != nil && in.violations[host] == nil {
		in.violations[host] = err
	}
}

// check checks all replicas, and returns the violations so far.
func (in *invariants) check() (violations []string) {
	in.mu.Lock()
	defer in.mu.Unlock()
	for _, host := range slices.Sorted(maps.Keys(in.validators)) {
		in.checkHost(host)
		if err := in.violations[host]; err != nil {
			violations = append(violations, fmt.Sprintf("%s: %v", host, err))
		}
	}
	return violations
}

// watch checks all replicas periodically, until ctx ends.
func (in *invariants) watch(ctx context.Context) {
	ticker := time.NewTicker(invariantInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
			in.check()
		case <-ctx.Done():
			return
		}
	}
}

// checkInvariants verifies that no replica has found its own structures inconsistent.
func (v *verifier) checkInvariants() {
	for _, violation := range v.rec.InvalidReplicas {
		v.failf("invariant: %s", violation)
	}
}
