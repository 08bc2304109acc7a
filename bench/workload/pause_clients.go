package workload

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/test/harness/stock"
)

const logReplicaName = "log-replica"

// runLogReplica runs one replica of the log service that measureClients disturbs. args are flags of
// server.Main. The agent takes the commands of the parent's stock.Group from stdin, and answers on
// out. Its interceptor adds no context value that a handler needs, which WithoutContextValues
// confirms.
func runLogReplica(args []string, out, _ io.Writer) error {
	// Main reads its flags from os.Args.
	os.Args = append([]string{os.Args[0]}, args...)
	agent := new(stock.Agent)
	// Package stock provides the service's tables and handlers. Those are deterministic, so every
	// replica runs them, and would not see a value that an interceptor adds to the context.
	server.Main("log", stock.Tables(), stock.Register, server.WithServerOptions(agent.ServerOptions()...),
		server.WithReplicaOptions(replica.WithDeterministic(), replica.WithoutContextValues()),
		server.WithStartHook(func(r *replica.Replica, _ *grpc.Server) { agent.Start(r, out) }))
	return nil
}

// clientEntry is the replica that the clients of examples/ call when a trial begins.
const clientEntry = 0

// clientPairs has each client of examples/, and round robin in the same language.
var clientPairs = [][2]stock.Kind{{stock.Node, stock.NodeRoundRobin}, {stock.Python, stock.PythonRoundRobin}}

// A clientTrial disturbs a group under the load of all those clients.
type clientTrial struct {
	name    string
	primary int
	disturb func(context.Context, *stock.Group) error
}

var clientTrials = []clientTrial{
	{"hang_primary", clientEntry, suspendEntry},
	{"hang_backup", clientEntry + 1, suspendEntry},
	{"kill", clientEntry, killEntry},
	{"restart", clientEntry, func(ctx context.Context, g *stock.Group) error { return g.RollingRestart(ctx) }},
}

func suspendEntry(_ context.Context, g *stock.Group) error { return g.Replica(clientEntry).Stop() }

func killEntry(_ context.Context, g *stock.Group) error {
	g.Replica(clientEntry).KillAndWait()
	return nil
}

// measureClients prints the figures of the Node and Python clients, beside those of round robin.
//
// Four processes call one group over mutual TLS: the Node and Python clients of examples, and round
// robin in each language, from test/harness/stock/clients. Each starts a write every 20 ms, up to
// 32 at a time, and has three subscribers of all writes. A Go process commands them, and measures
// the times. A trial fails if a call fails, or if a write or a subscriber's event is lost or
// repeated. The first run installs Node and grpcio.
//
// These are the trials:
//
//   - hang_primary, hang_backup: SIGSTOP of the replica that the first two clients call, in that
//     role, until all clients have recovered.
//   - kill: SIGKILL of that replica, as the primary.
//   - restart: A rolling restart that waits for readiness.
//
// It prints these figures, and the same with python_ for node_:
//
//   - node_TRIAL_ms, node_round_robin_TRIAL_ms: The slowest write.
//   - node_TRIAL_stale_ms, node_round_robin_TRIAL_stale_ms: The longest time in which one of the
//     subscribers receives nothing.
//   - node_TRIAL_x_round_robin, node_TRIAL_extra_ms: The ratio of the two slowest writes within a
//     trial, and their difference.
//   - node_hang_x_round_robin: The higher of the median ratios of the two hangs.
func (b *pauseBench) measureClients(ctx context.Context) error {
	if err := runProgram(ctx, b.progress, b.progress, "../test/harness/stock/install.sh", b.dir); err != nil {
		return err
	}

	samples := figureSamples{}
	for run := range b.slowRuns {
		for _, trial := range clientTrials {
			values, err := b.runClientTrial(ctx, trial)
			if err != nil {
				return fmt.Errorf("%s: %w", trial.name, err)
			}
			samples.add(b.progress, run, values)
		}
	}

	samples.printMedians(b.out)
	for _, pair := range clientPairs {
		language := pair[0].Name
		asPrimary, _, _ := stats.Spread(samples[language+"_hang_primary_x_round_robin"])
		asBackup, _, _ := stats.Spread(samples[language+"_hang_backup_x_round_robin"])
		fmt.Fprintf(b.out, "%s_hang_x_round_robin=%.3f\n", language, max(asPrimary, asBackup))
	}
	return nil
}

// runClientTrial runs a trial with a new group and new clients, and returns its figures.
func (b *pauseBench) runClientTrial(ctx context.Context, trial clientTrial) (map[string]float64, error) {
	ctx, cancel := context.WithTimeout(ctx, pauseTrialTimeout)
	defer cancel()

	dir, err := os.MkdirTemp(b.dir, "log")
	if err != nil {
		return nil, err
	}
	service := filepath.Base(dir)
	g, err := stock.NewGroup(stock.Config{Service: service, Etcd: b.etcd, Dir: dir, Clients: b.dir,
		Args: func(int) []string { return []string{logReplicaName, "-monitoring", "off"} }})
	if err != nil {
		return nil, err
	}
	defer g.Stop()

	err = errors.Join(system.AllowCreate(ctx, system.Target{Etcd: b.etcd, Group: service}), g.Start(0, 1, 2))
	if err != nil {
		return nil, err
	}
	clients, err := connectClients(ctx, g, trial.primary)
	if err != nil {
		return nil, err
	}

	// Round robin opens each stream at the next replica, so one of three subscribers is affected.
	load := g.StartLoad(ctx, stock.LoadConfig{Subscribers: stock.GroupSize}, clients...)
	if err := load.AwaitProgress(ctx); err != nil {
		return nil, err
	}

	// Without a random wait, each fault could begin at the same time after a health check.
	if err := cli.Pause(ctx, 500*time.Millisecond+rand.N(250*time.Millisecond)); err != nil {
		return nil, err
	}
	if err := checkEntry(ctx, clients); err != nil {
		return nil, err
	}

	start := time.Now()
	if err := trial.disturb(ctx, g); err != nil {
		return nil, err
	}
	if err := load.AwaitProgress(ctx); err != nil {
		return nil, err
	}
	if _, err := load.Finish(ctx, clientEntry+1); err != nil {
		return nil, err
	}
	return clientFigures(trial.name, clients, func(c *stock.Client) stock.Delays { return load.Delays(c, start) }), nil
}

// connectClients returns the clients in the order of clientPairs.
func connectClients(ctx context.Context, g *stock.Group, primary int) (clients []*stock.Client, _ error) {
	for _, pair := range clientPairs {
		for _, kind := range pair {
			c, err := g.StartClient(kind)
			if err != nil {
				return nil, err
			}
			clients = append(clients, c)
		}
	}

	if err := g.SetPrimary(ctx, primary); err != nil {
		return nil, err
	}
	for _, c := range clients {
		if err := c.Connect(ctx, g.Addrs(), clientEntry); err != nil {
			return nil, err
		}
	}
	return clients, nil
}

// checkEntry fails if a client has moved already, because the fault would then miss it.
func checkEntry(ctx context.Context, clients []*stock.Client) error {
	for pair := range slices.Chunk(clients, 2) {
		entry, err := pair[0].EntryReplica(ctx)
		if err != nil {
			return err
		}
		if entry != clientEntry {
			return fmt.Errorf("%s has left its replica before the fault", pair[0].Name)
		}
	}
	return nil
}

func clientFigures(trial string, clients []*stock.Client, delays func(*stock.Client) stock.Delays) map[string]float64 {
	values := map[string]float64{}
	for _, c := range clients {
		values[c.Name+"_"+trial+"_ms"] = inMilliseconds(delays(c).SlowestWrite)
		values[c.Name+"_"+trial+"_stale_ms"] = inMilliseconds(delays(c).Staleness)
	}

	for _, pair := range clientPairs {
		name := pair[0].Name + "_" + trial
		own := values[name+"_ms"]
		roundRobin := values[pair[1].Name+"_"+trial+"_ms"]
		values[name+"_x_round_robin"] = own / roundRobin
		values[name+"_extra_ms"] = own - roundRobin
	}
	return values
}
