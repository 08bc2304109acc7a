//go:build unix

package drills

import (
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

const mib = 1 << 20

// join writes more during the Restore than the memory limit can hold.
func join(e *env) {
	const limit, size, wantRate, restoreTime = 64 * mib, 64 << 10, 5.0, 20 * time.Second
	memory := fmt.Sprint("-memory=", limit)
	e.start(names[:2], memory)
	x := e.load(ledger.Load{Callers: 24, Pause: 250 * time.Millisecond, Padding: size, Deadline: light.Deadline})
	began := time.Now()
	callsBefore := len(x.Calls())
	joiner := e.StartReplica("c", memory, "-restore-delay", restoreTime.String())
	var peak uint64
	var rate float64 // during Restore; the primary may throttle calls afterwards
	e.Poll("the joiner is ready", func() bool {
		for _, name := range names {
			s, heap := e.Replica(name).Inspect()
			peak = max(peak, heap, uint64(s.Memory.Used()))
		}
		if elapsed := time.Since(began); elapsed < restoreTime {
			rate = float64(len(x.Calls())-callsBefore) * size / mib / elapsed.Seconds()
		}
		s, _ := joiner.Inspect()
		return s.NotReadyReason == ""
	})
	e.report("ready in %.0f s at %.1f MiB/s, live heap %d of %d MiB", time.Since(began).Seconds(), rate, peak/mib,
		limit/mib)
	if peak > limit || rate < wantRate {
		e.t.Errorf("used %d bytes at %.1f MiB/s, want at most %d at %.1f or more", peak, rate, limit, wantRate)
	}
	e.finish()
}

// rollingRestart kills the next replica as soon as the previous one is ready, and the primary last.
// Each gets a fresh log that is slow only to replay, because checkpoints replace old entries.
func rollingRestart(e *env) {
	const entries, perEntry = 100, 150 * time.Millisecond
	for _, name := range names {
		e.awaitReady(e.StartReplica(name, "-disk", e.t.TempDir(), "-durability=Async"))
	}
	x := e.load(light)
	var times []time.Duration
	for _, name := range slices.Backward(names) {
		r := e.Replica(name)
		writer := e.StartClient("writer-" + name)
		writer.Load(ledger.Load{Callers: 1, Calls: entries, Deadline: light.Deadline})
		e.Poll("the log is written", func() bool { return len(writer.Calls()) == entries })
		killedAt := r.Kill()
		r.StartWith("-slow-client", writer.Name, "-append-delay", perEntry.String())
		e.awaitReady(r)
		times = append(times, (e.Now() - killedAt).Round(time.Second))
	}
	e.report("ready after %v", times)
	if slices.Max(times) < entries*perEntry {
		e.t.Errorf("the replicas were ready after %v, so none had replayed its log", times)
	}
	x.Await(2)
	e.finish()
}

// backup saves a snapshot with pending timers, destroys the cluster and restores it in a new one.
func backup(e *env) {
	const timers = 10
	e.start(names, fmt.Sprint("-ballast=", 4*mib))
	x := e.load(ledger.Load{Callers: 4, Pause: light.Pause / 2, Deadline: light.Deadline})
	scheduler := e.StartClient("y")
	x.Await(100)
	scheduler.Load(ledger.Load{Callers: 1, Calls: timers, Timer: 20 * time.Second, Deadline: light.Deadline})
	e.Poll("the timers are set", func() bool { return len(scheduler.Calls()) == timers })
	file := filepath.Join(e.t.TempDir(), "snapshot")
	acknowledged := len(x.Calls()) + timers
	e.check(e.ctl("snapshot", "save", group, file))
	x.Await(20)
	e.finish() // also fails if a timer has already fired
	original := e.Primary().Dump()
	e.killEtcd()
	for _, name := range names {
		e.Replica(name).Kill()
	}

	e.restoreInNewCluster(file)
	var fired []ledger.Entry
	for i := range uint64(timers) {
		fired = append(fired, ledger.Entry{Client: ledger.TimerClient, Call: i + 1})
	}
	var saved int
	for _, name := range names {
		r := e.Replica(name)
		e.Poll("the timers fire", func() bool { return slices.Contains(r.Dump().Entries, fired[timers-1]) })
		got := r.Dump()
		saved = min(len(got.Entries)-timers, len(original.Entries))
		if saved < acknowledged || !slices.Equal(got.Entries, slices.Concat(original.Entries[:saved], fired)) ||
			got.Sum != original.Sum || got.Digest != e.Primary().Dump().Digest {
			e.t.Fatalf("%s has %+v, want at least %d entries of %+v, then timers", name, got, acknowledged, original)
		}
	}
	e.report("restored %d entries and %d timers", saved, timers)
}

func (e *env) restoreInNewCluster(file string) {
	e.Cluster = newCluster(e.t)
	restored := make(chan error, 1)
	go func() { restored <- e.ctl("snapshot", "restore", group, file) }()
	e.Poll("the name is reserved", func() bool { return len(restored) > 0 || e.Group().Group.Reserved })
	for _, name := range names {
		e.StartReplica(name)
	}
	e.check(<-restored)
	e.AwaitInSync(names...)
}
