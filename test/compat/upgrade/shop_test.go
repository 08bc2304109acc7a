//go:build unix

package upgrade

import (
	"fmt"
	"maps"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/test/compat/upgrade/node"
)

const (
	// The TTLs of the old build end before the activation, after it, or after the test. Each
	// further row of a kind lives a tenth longer, so that a slow machine still sees some end.
	earlyTTL = 55 * time.Second
	lateTTL  = node.BriefKeep
	longTTL  = 24 * time.Hour

	maxGracePeriod = 30 * time.Second // that follows an outage
	maxLateness    = 5 * time.Second  // of a TTL on a busy machine

	rowsPerKind = 5
)

// A shop is a group of cmd/payouts with a mirror. It knows which rows the group must have.
type shop struct {
	*group
	mirror    *mirror
	want      node.State // rows that the group has had, and whose end the test has not seen
	graceEnds time.Time  // until when an outage may extend a TTL

	mu    sync.Mutex
	tasks map[string]node.Kind // by key
}

// newShop lets the old build leave a checkpoint in each journal, and as much data again in its log.
// The replicas keep running.
func newShop(t *testing.T, old build, replicas int) *shop {
	g := newGroup(t, "payouts", replicas)
	g.flags = append(g.flags, "-receiver", g.dir)
	s := &shop{group: g, mirror: newMirror(g), tasks: map[string]node.Kind{}}

	s.start(old, s.members...)
	s.mirror.restart(old)
	s.fill("checkpoint", earlyTTL, lateTTL, longTTL)
	s.stop(s.members...)
	s.start(old, s.members...)
	s.fill("log", earlyTTL, lateTTL, longTTL)
	s.check("written")
	return s
}

// add makes a call that must succeed. The start of a task has the task's key as its idempotency
// key, so it may be repeated. add is safe for concurrent use.
func (s *shop) add(kind node.Kind, key string, ttl time.Duration) {
	var pairs []string
	if kind != node.Booking {
		pairs = []string{"idempotency-key", key}
	}

	if err := s.call(kind, key, ttl, pairs...); err != nil {
		s.t.Errorf("%s %s: %v", kind, key, err)
	} else if kind != node.Booking {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.tasks[key] = kind
	}
}

func (s *shop) startedTasks() map[string]node.Kind {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.tasks)
}

func bookingKey(round string, ttl time.Duration, i int) string {
	return fmt.Sprint(round, "-", ttl.Seconds(), "-", i)
}

// fill adds rows with each TTL and tasks of each kind, and waits until the tasks have their states.
func (s *shop) fill(round string, ttls ...time.Duration) {
	s.awaitInSync()
	s.add(node.Discarded, round+"-discarded", 0)
	for i := range rowsPerKind {
		for _, ttl := range ttls {
			s.add(node.Booking, bookingKey(round, ttl, i), ttl+time.Duration(i)*ttl/10)
		}
		for _, kind := range []node.Kind{node.Ended, node.Pending, node.Retrying, node.Dead} {
			s.add(kind, fmt.Sprint(round, "-", kind, "-", i), 0)
		}
		if len(ttls) > 1 { // the test does not wait for later ones to end
			s.add(node.Brief, fmt.Sprint(round, "-brief-", i), 0)
		}
	}

	s.await(func() error {
		_, report := s.awaitInSync()
		s.want = s.state()
		dead := 0
		for key, kind := range s.startedTasks() {
			succeeds := kind == node.Ended || kind == node.Brief
			if succeeds && s.want.Counts[key] == 0 {
				return fmt.Errorf("task %s has not ended", key)
			}
			if kind == node.Dead || kind == node.Discarded {
				dead++
			}
		}
		if report.Dead != dead {
			return fmt.Errorf("the group has %d dead letters, want %d", report.Dead, dead)
		}
		return nil
	})
}

// check follows each restart or handover. The group must have all its rows with the same times,
// must refuse every used key, must repeat every stored reply, and must equal its mirror.
func (s *shop) check(step string) {
	s.t.Helper()
	s.awaitInSync()
	s.graceEnds = time.Now().Add(maxGracePeriod)

	now := s.state()
	for row, at := range s.want.Expiry {
		if got := now.Expiry[row]; !got.Equal(at) && time.Now().Before(at) {
			s.t.Errorf("%s: %s expires at %v, want %v", step, row, got, at)
		}
	}
	for key, n := range s.want.Counts {
		if now.Counts[key] != n {
			s.t.Errorf("%s: done of %s has committed %d times, want %d", step, key, now.Counts[key], n)
		}
	}

	refused := 0
	for key, kind := range s.startedTasks() {
		if kind == node.Brief && time.Until(s.want.Expiry[node.EndedBriefs+" "+key]) < maxLateness {
			continue // the key may become free during the call
		}
		if err := s.call(kind, key, 0); status.Code(err) != codes.AlreadyExists {
			s.t.Errorf("%s: another start of %s has returned %v, want AlreadyExists", step, key, err)
		}
		s.add(kind, key, 0) // only the stored reply can make this succeed
		refused++
	}
	s.mirror.awaitEqual()
	s.t.Logf("%s: %d TTLs, %d refused keys, and an equal mirror", step, len(now.Expiry), refused)
}

// watchTTLs waits for the end of each row that selects accepts, and checks the time of that end.
// It returns the rows that still existed when it began.
func (s *shop) watchTTLs(step string, selects func(row string, at time.Time) bool) (seen map[string]bool) {
	s.t.Helper()
	left := maps.Clone(s.want.Expiry)
	maps.DeleteFunc(left, func(row string, at time.Time) bool { return !selects(row, at) })

	seen = map[string]bool{}
	exact := 0
	for ; len(left) > 0; time.Sleep(pollInterval) {
		asked := time.Now()
		now := s.state()
		for row, at := range left {
			_, exists := now.Expiry[row]
			hasGrace := at.Before(s.graceEnds)
			switch {
			case exists && asked.Sub(at) > maxLateness && asked.Sub(s.graceEnds) > maxLateness:
				s.t.Errorf("%s: %s has not ended %v after its time", step, row, asked.Sub(at))
			case exists:
				seen[row] = true
				continue
			case time.Now().Before(at):
				s.t.Errorf("%s: %s has ended %v early", step, row, time.Until(at))
			case !hasGrace && seen[row]:
				exact++
			}
			delete(left, row)
			delete(s.want.Expiry, row)
		}
	}

	if len(seen) == 0 {
		s.t.Errorf("%s: the TTLs have ended before the test could watch them; the machine is too slow", step)
	}
	s.t.Logf("%s: %d TTLs have ended on time, %d of them after every grace period", step, len(seen), exact)
	return seen
}

// watchEarlyTTLs lets the TTLs end that precede the activation.
func (s *shop) watchEarlyTTLs() {
	s.t.Helper()
	infix := fmt.Sprint("-", earlyTTL.Seconds(), "-") // see bookingKey
	s.watchTTLs("before the activation", func(row string, _ time.Time) bool { return strings.Contains(row, infix) })
}

func (s *shop) activate() {
	s.t.Helper()
	for range max(wire.Protocol-s.status().Protocol, 1) { // each command activates one protocol
		s.mustCtl(newBuild, "finalize-upgrade", node.Group)
		s.awaitInSync()
	}
	if got := s.status().Protocol; got != wire.Protocol {
		s.t.Fatalf("the group has protocol %d after finalize-upgrade, want %d", got, wire.Protocol)
	}
	s.check("activated")
}

// finish mixes the TTLs of both protocols, kills the group, and lets all TTLs and tasks end.
func (s *shop) finish() {
	s.t.Helper()
	const newTTL = 50 * time.Second
	for i := range rowsPerKind / 2 {
		s.add(node.Booking, bookingKey("log", longTTL, i), newTTL)
	}
	s.fill("activated", newTTL)
	s.kill(s.members...)
	s.start(newBuild, s.members...)
	s.check("killed after the activation")

	endsSoon := func(_ string, at time.Time) bool { return time.Until(at) < time.Hour }
	seen := s.watchTTLs("after the activation", endsSoon)
	if !seen[node.Bookings+" "+bookingKey("log", lateTTL, rowsPerKind-1)] {
		s.t.Error("no TTL of the old build has outlived the activation; the machine is too slow")
	}
	s.endTasks()
	s.mirror.awaitEqual()
	for key, kind := range s.startedTasks() {
		want := codes.AlreadyExists
		if kind == node.Brief {
			want = codes.OK
		}
		if err := s.call(kind, key, 0); status.Code(err) != want {
			s.t.Errorf("at the end, another start of %s has returned %v, want %v", key, err, want)
		}
	}
	s.checkIdempotencyKeys()
	s.awaitInSync()
}

// endTasks repairs the receiver, and resolves the dead letters. Each other task must commit once.
func (s *shop) endTasks() {
	s.t.Helper()
	tasks := s.startedTasks()
	for key, kind := range tasks {
		if kind == node.Discarded {
			s.mustCtl(newBuild, "dead-letters", "discard", node.Group, "--key", key)
		}
	}
	s.must(os.WriteFile(s.path(node.RepairedFile), nil, 0o600))
	s.mustCtl(newBuild, "dead-letters", "retry", node.Group, "--all")
	s.mustCtl(newBuild, "dead-letters", "retry", node.Group, "--pending", "--all")

	s.await(func() error {
		now := s.state()
		for key, kind := range tasks {
			want := int64(1)
			if kind == node.Discarded {
				want = 0
			}
			if now.Counts[key] != want {
				return fmt.Errorf("done of %s has committed %d times, want %d", key, now.Counts[key], want)
			}
		}
		return nil
	})
}

// checkIdempotencyKeys fails the test if the builds have sent a task with different keys.
func (s *shop) checkIdempotencyKeys() {
	s.t.Helper()
	received, err := os.ReadFile(s.path(node.ReceivedFile))
	s.must(err)

	first := map[string]string{}
	for line := range strings.Lines(string(received)) {
		task, key, _ := strings.Cut(line, " ")
		if first[task] != "" && first[task] != key {
			s.t.Errorf("the receiver has seen %s with the keys %q and %q", task, first[task], key)
		}
		first[task] = key
	}
}
