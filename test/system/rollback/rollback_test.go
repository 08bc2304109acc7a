//go:build unix

package rollback

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/test/harness/weekly"
)

// maxPause is the primary lease, which bounds any takeover, plus slack for a busy machine.
const maxPause = time.Second + 8*time.Second

func TestCanaryWithAdditionsDiesAndIsRolledBack(t *testing.T) {
	d := newDeployment(t)
	d.start(oldRelease, d.group...)

	// The second shard must have had the new tables, or it could not receive their rows.
	d.start(newRelease, d.far)
	d.must(d.mover.Init(t.Context()))
	d.moveToFar("first")
	d.deploy(oldRelease, d.far)

	calls := &ledger{deployment: d, releases: map[string]string{}}
	stop := calls.startLoad()
	defer func() { stop() }()
	calls.awaitMore(weekly.ByOld)

	primary := d.primary()
	canary := d.group[(slices.Index(d.group, primary)+1)%len(d.group)]
	d.deploy(canaryRelease, canary)
	d.command(d.primary(), command{HandOverTo: canary.name})
	for _, key := range []string{"early", weekly.Late} {
		_, err := d.call(weekly.Record, key)
		d.must(err)
	}
	d.awaitReply(weekly.Report, "early", weekly.Complete)
	calls.awaitMore(weekly.ByNew)

	calls.takeLongest()
	d.kill(canary)
	calls.awaitMore(weekly.ByOld)
	pause := calls.takeLongest()
	t.Logf("the longest call during the takeover by the old release took %v", pause)
	if pause > maxPause {
		t.Errorf("the takeover has paused a call for %v, want at most %v", pause, maxPause)
	}
	d.start(oldRelease, canary)

	// Calls fail at once while a group is down.
	stop()
	d.kill(d.all()...)
	d.start(oldRelease, d.all()...)
	d.awaitReply(weekly.Total, "first", "0")
	d.awaitReply(weekly.Total, "early", "0")
	stop = calls.startLoad()

	d.awaitCarried(d.primary())
	d.moveToFar(weekly.Late)
	d.awaitCarried(d.far)
	calls.awaitMore(weekly.ByOld)

	d.deploy(newRelease, d.group...)
	calls.awaitMore(weekly.ByNew)
	stop()
	d.deploy(newRelease, d.far)

	calls.check("early", weekly.Late)
	d.wantNoQuarantine()
}

// awaitCarried waits until a primary reports the rows and the three timers of weekly.Late.
func (d *deployment) awaitCarried(m *member) {
	d.t.Helper()
	d.await(func() error {
		c := d.status(m).Carried
		if c == nil || c.OverdueTimers < 3 || !slices.Contains(c.Tables, "usage") {
			return fmt.Errorf("%s carries %+v", m.name, c)
		}
		return nil
	})
}

// A ledger makes calls of weekly.Add, each with a key of its own, and records their replies.
type ledger struct {
	*deployment

	mu       sync.Mutex
	next     int
	releases map[string]string // that has executed the call, by key
	longest  time.Duration
}

// startLoad makes calls until stop is called, which may be repeated. No call may fail.
func (l *ledger) startLoad() (stop func()) {
	const workers = 3
	stopped := make(chan struct{})
	var load sync.WaitGroup
	for range workers {
		load.Go(func() {
			for {
				select {
				case <-stopped:
					return
				case <-time.After(pollInterval):
					l.add()
				}
			}
		})
	}
	return sync.OnceFunc(func() {
		close(stopped)
		load.Wait()
	})
}

func (l *ledger) add() {
	l.mu.Lock()
	l.next++
	key := fmt.Sprint("k", l.next)
	l.mu.Unlock()

	began := time.Now()
	release, err := l.call(weekly.Add, key)
	if err != nil {
		l.t.Errorf("add %s: %v", key, err)
		return
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	l.releases[key] = release
	l.longest = max(l.longest, time.Since(began))
}

// takeLongest returns the duration of the longest call since it was last called.
func (l *ledger) takeLongest() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	longest := l.longest
	l.longest = 0
	return longest
}

// keysOf returns the keys of the calls that a release has executed.
func (l *ledger) keysOf(release string) (keys []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for key, executor := range l.releases {
		if executor == release {
			keys = append(keys, key)
		}
	}
	return keys
}

// awaitMore waits until a release has executed some further calls.
func (l *ledger) awaitMore(release string) {
	l.t.Helper()
	want := len(l.keysOf(release)) + 30
	l.await(func() error {
		if got := len(l.keysOf(release)); got < want {
			return fmt.Errorf("the %s release has executed %d calls, want %d", release, got, want)
		}
		return nil
	})
}

// check checks that each call has committed once, and that the work of those of the new release has
// run once. recorded has the keys of the calls of weekly.Record.
func (l *ledger) check(recorded ...string) {
	l.t.Helper()
	byOld, byNew := l.keysOf(weekly.ByOld), l.keysOf(weekly.ByNew)
	for _, key := range slices.Concat(byOld, byNew) {
		l.awaitReply(weekly.Total, key, "1")
	}
	for _, key := range byOld {
		l.awaitReply(weekly.Report, key, weekly.Unused)
	}
	invoiced := slices.Concat(byNew, recorded)
	for _, key := range invoiced {
		l.awaitReply(weekly.Report, key, weekly.Complete)
	}

	// A kill can repeat an attempt, which its receiver recognizes by the idempotency key.
	received := map[string]string{}
	for line := range strings.Lines(l.read(invoicesFile)) {
		key, idempotencyKey, _ := strings.Cut(line, " ")
		if earlier, ok := received[key]; ok && earlier != idempotencyKey {
			l.t.Errorf("the invoice of %s has two idempotency keys", key)
		}
		received[key] = idempotencyKey
	}
	slices.Sort(invoiced)
	if got := slices.Sorted(maps.Keys(received)); !slices.Equal(got, invoiced) {
		l.t.Errorf("the receiver has the invoices %q, want %q", got, invoiced)
	}
	l.t.Logf("checked %d calls of the old release, and %d of the new one", len(byOld), len(invoiced))
}
