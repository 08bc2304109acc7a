// Command pause measures in fake time how long a write waits for a failover. It is the first part
// of make bench NAME=pause.
//
//	go -C bench run ./pause
//
// CPU time is free, so the load of the machine does not affect the result. A hop takes 0.5 ms, an
// fsync 2 ms, a write to etcd 5 ms and a read 2 ms. The three replicas have synced journals, accept
// stock clients, and have a read-only method.
//
// The standard output has the worst pause for each figure, and the standard error that of each
// case.
package main

import (
	"fmt"
	"os"
	"testing"
	"testing/synctest"
	"time"
)

// Each case runs at several instants, because the pause depends on the time of the last heartbeat.
const (
	phases    = 5
	phaseStep = 23 * time.Millisecond
)

// A failure ends the primary of a group.
type failure struct {
	figure, name string
	prepare      func(*group)
	inject       func(*group)
	libraryOnly  bool // otherwise a stock client is measured too
}

var failures = []failure{
	{figure: "silent_client_pause_ms", name: "a client is frozen while idle",
		prepare: (*group).freezeIdleClient, inject: (*group).killPrimary},
	{figure: "silent_client_pause_ms", name: "a client freezes while it reads",
		prepare: (*group).startReader, inject: (*group).freezeReaderAndKillPrimary},
	{figure: "lost_machine_pause_ms", name: "the machine is lost with a reader",
		prepare: (*group).startReader, inject: (*group).loseMachine},
	{figure: "journal_pause_ms", name: "no client is silent",
		prepare: func(*group) {}, inject: (*group).killPrimary, libraryOnly: true},
}

// Package synctest needs a test, so the command runs as one. It exits before PASS is printed.
func main() {
	testing.Main(nil, []testing.InternalTest{{Name: "pause", F: func(t *testing.T) {
		var figures []string
		worst := map[string]time.Duration{}
		for _, f := range failures {
			if _, ok := worst[f.figure]; !ok {
				figures = append(figures, f.figure)
			}
			worst[f.figure] = max(worst[f.figure], f.measure(t, library))
			if !f.libraryOnly {
				worst[f.figure] = max(worst[f.figure], f.measure(t, stock))
			}
		}

		if !t.Failed() {
			for _, name := range figures {
				fmt.Printf("%s=%.1f\n", name, milliseconds(worst[name]))
			}
			os.Exit(0)
		}
	}}}, nil, nil)
}

func milliseconds(d time.Duration) float64 { return d.Seconds() * 1e3 }

// measure returns the highest latency of a write that begins with the failure.
func (f failure) measure(t *testing.T, kind clientKind) (worst time.Duration) {
	for phase := range time.Duration(phases) {
		synctest.Test(t, func(t *testing.T) {
			g := startGroup(t)
			f.prepare(g)
			client := g.dial(writer, kind)
			g.write(client)

			time.Sleep(time.Second + phase*phaseStep)
			g.write(client) // the backups have just heard from the primary, which is the worst case
			time.Sleep(2 * fsync)

			f.inject(g)
			began := time.Now()
			g.write(client)
			worst = max(worst, time.Since(began))
		})
	}

	fmt.Fprintf(os.Stderr, "%-34s %-7s %7.1f ms\n", f.name, kind, milliseconds(worst))
	return worst
}
