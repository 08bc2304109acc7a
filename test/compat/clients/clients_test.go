//go:build unix

package clients

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/test/harness/cluster"
)

const (
	kills     = 20
	languages = 3
)

var logDir = flag.String("logs", "", "directory for logs and configuration files; without it the test is skipped")

// TestMain runs a replica or the Go client, if the first argument names one.
func TestMain(m *testing.M) {
	var err error
	switch args := os.Args[1:]; {
	case len(args) == 7 && args[0] == "replica":
		err = runReplica(args[1], args[2], args[3], args[4], args[5], args[6])
	case len(args) > 0 && args[0] == logReplica:
		err = runLogReplica(args[1:])
	case len(args) == 2 && args[0] == "client":
		err = runClient(args[1])
	default:
		m.Run()
	}
	if err != nil {
		log.Fatal(err)
	}
}

// logFigure logs a measurement that the docs cite. To list them, search the output for "figure:".
func logFigure(t *testing.T, format string, args ...any) {
	t.Helper()
	t.Logf("figure: %s: %s", t.Name(), fmt.Sprintf(format, args...))
}

// wantWithin logs a time that the docs limit, and checks it. The limits assume an idle machine.
func wantWithin(t *testing.T, what string, got, limit time.Duration) {
	t.Helper()
	logFigure(t, "%s took %v; the limit is %v", what, got.Round(time.Millisecond), limit)
	if got > limit {
		t.Errorf("%s exceeds its limit", what)
	}
}

func TestCallsOfStockClientsExecuteOnceThroughKills(t *testing.T) {
	if *logDir == "" {
		t.Skip("needs other programs: run make suite NAME=clients")
	}
	if err := run(t.Context(), &group{launcher: cluster.NewLauncher(t), dir: *logDir}); err != nil {
		t.Fatal(err)
	}
}

func run(ctx context.Context, g *group) error {
	if err := g.start(); err != nil {
		return err
	}
	clients, err := startClients(ctx, g)
	if err != nil {
		return err
	}
	if err := awaitCalls(ctx, clients); err != nil {
		return err
	}
	for _, c := range clients {
		if err := exchange(ctx, c.addrs, c); err != nil {
			return err
		}
	}
	for n := range kills {
		if err := killAndRestart(ctx, g, clients, n); err != nil {
			return err
		}
	}
	return verify(ctx, g, clients)
}

// startClients checks each route, and starts a client in each language for it. The direct ones come
// first.
func startClients(ctx context.Context, g *group) (clients []*client, err error) {
	_, _, err = g.awaitReady(ctx, query{})
	nginx, nginxErr := g.startProxy("nginx")
	haproxy, haproxyErr := g.startProxy("haproxy")
	if err := errors.Join(nginxErr, haproxyErr, err); err != nil {
		return nil, err
	}
	routes := []struct{ name, addrs string }{
		{"direct", strings.Join(g.addrs[:], ",")}, {"nginx", nginx}, {"haproxy", haproxy},
	}
	for _, route := range routes {
		err = errors.Join(err, checkHeaders(ctx, route.name, route.addrs))
	}
	if err != nil {
		return nil, err
	}
	for _, route := range routes {
		for _, l := range [languages]struct{ name, program, arg string }{
			{"go", os.Args[0], "client"}, {"python", "python3", "client.py"}, {"node", "node", "client.js"},
		} {
			c, err := startClient(ctx, l.name+"/"+route.name, route.addrs, l.program, l.arg)
			if err != nil {
				return nil, err
			}
			clients = append(clients, c)
		}
	}
	return clients, nil
}

// killAndRestart kills the primary if n is even, and otherwise a backup. All replicas are entry
// replicas. Streams through a surviving one must continue.
func killAndRestart(ctx context.Context, g *group, clients []*client, n int) error {
	primary, _, err := g.awaitReady(ctx, query{})
	if err != nil {
		return err
	}
	victim := (primary + n%2) % groupSize
	survivor := g.addrs[(victim+1)%groupSize]
	direct := clients[:languages]
	if err := errors.Join(exchange(ctx, survivor, direct...), awaitCalls(ctx, clients)); err != nil {
		return err
	}
	fmt.Printf("kill %d: replica %d (the primary is %d)\n", n+1, victim, primary)
	g.replicas[victim].KillAndWait()
	if err := errors.Join(exchange(ctx, survivor, direct...), awaitCalls(ctx, clients)); err != nil {
		return err
	}
	return g.startReplica(victim)
}

// verify stops the clients and compares their results with the state of all replicas.
func verify(ctx context.Context, g *group, clients []*client) error {
	for _, c := range clients {
		if err := c.stop(); err != nil {
			return err
		}
	}
	_, lines, err := g.awaitReady(ctx, query{WithLines: true})
	if err != nil {
		return err
	}
	var calls, replayed, failed, lost int
	for _, c := range clients {
		fmt.Printf("%-15s calls=%d replayed=%d streamed=%d\n", c.name, c.calls.Load(), c.replayed, c.streamed.Load())
		calls += int(c.calls.Load())
		replayed += c.replayed
		failed += c.failed
		lost += c.countLost(lines)
	}
	duplicated := len(lines) - len(slices.Compact(slices.Sorted(slices.Values(lines))))
	fmt.Printf("kills=%d calls=%d replayed=%d failed=%d lost=%d duplicated=%d\n",
		kills, calls, replayed, failed, lost, duplicated)
	switch {
	case failed+lost+duplicated > 0:
		return errors.New("not every call was executed exactly once")
	case replayed == 0:
		return errors.New("no kill interrupted an executed call, so idempotency keys were not tested")
	}
	return nil
}
