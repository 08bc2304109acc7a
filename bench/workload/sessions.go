package workload

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/bench/counter"
	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/system"
)

// Sessions prints the pause of a failover with many sessions, and the time that plain gRPC needs
// for as many connections and messages, as name=value lines.
func Sessions(args []string, out, errOut io.Writer) error {
	runs := 5
	sessions := manySessions
	err := cli.Parse("sessions", args, errOut, func(f *flag.FlagSet) {
		f.IntVar(&runs, "runs", runs, "number of failovers per system")
		f.IntVar(&sessions, "sessions", sessions, cli.SessionsUsage)
	}, func() error {
		return cli.ErrorIf(runs < 1 || sessions < 1, "-runs and -sessions must be positive")
	})
	if err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(time.Hour)
	defer cancel()
	if err := writePlainFailovers(ctx, sessions, runs, out); err != nil {
		return err
	}
	for _, level := range []string{"stable", "reflected"} {
		c := &failoverCase{Fault: fleet.Fault{Name: killed.Name, Sessions: sessions}, system: level, runs: runs}
		if err := c.run(ctx, errOut); err != nil {
			return err
		}
		if len(c.notes) > 0 || slices.ContainsFunc(c.trials, func(t fleet.Trial) bool { return t.Gap.Failed > 0 }) {
			return fmt.Errorf("%s: failover failed: %v %+v", level, c.notes, c.trials)
		}
		writeMedian(out, level+"_detection_ms", c.sorted(func(t fleet.Trial) time.Duration { return t.Detection }))
		writeMedian(out, level+"_election_ms", c.sorted(func(t fleet.Trial) time.Duration { return t.Election }))
		writeMedian(out, level+"_takeover_ms", c.sorted(func(t fleet.Trial) time.Duration { return t.Takeover }))
		writeMedian(out, level+"_pause_ms", c.sorted(slowestCall))
	}
	return nil
}

// writeMedian prints the median of durations in milliseconds.
func writeMedian(out io.Writer, name string, durations []time.Duration) {
	median := stats.Quantile(slices.Sorted(slices.Values(durations)), 0.5)
	fmt.Fprintf(out, "%s=%d\n", name, median.Milliseconds())
}

func writePlainFailovers(ctx context.Context, clients, runs int, out io.Writer) error {
	var closes, pauses []time.Duration
	for range runs {
		closed, pause, err := measurePlainFailover(ctx, clients)
		if err != nil {
			return err
		}
		closes = append(closes, closed)
		pauses = append(pauses, pause)
	}
	writeMedian(out, "plain_close_ms", closes)
	writeMedian(out, "plain_pause_ms", pauses)
	return nil
}

// measurePlainFailover connects each client to three plain gRPC servers, and kills the first. Once
// every client has seen its stream end, each exchanges a message with the two others. That makes
// four messages per client, as in a takeover. Both durations begin with the kill.
func measurePlainFailover(ctx context.Context, clients int) (closed, pause time.Duration, err error) {
	const server = "windows" // like Understudy, it sends no pings to size its windows
	fleets, err := fleet.StartAll(ctx, []string{server, server, server}, fleet.DefaultConfig(), "")
	defer fleet.StopAll(fleets)
	if err != nil {
		return 0, 0, err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	streams := make([][]addStream, len(fleets))
	for i, f := range fleets {
		if streams[i], err = openAddStreams(ctx, f, clients); err != nil {
			return 0, 0, err
		}
	}
	var open sync.WaitGroup
	for _, s := range streams[0] {
		open.Go(func() { _, _ = s.Recv() }) // fails when the server is killed
	}
	var exchanging sync.WaitGroup
	start := make(chan struct{})
	survivors := slices.Concat(streams[1:]...)
	errs := make([]error, len(survivors))
	for i, s := range survivors {
		exchanging.Go(func() {
			<-start
			errs[i] = exchange(s)
		})
	}
	meter.LiveMemory() // collects the garbage of the setup, and lets the goroutines block
	killedAt := time.Now()
	fleets[0].Servers[0].Kill()
	open.Wait()
	closed = time.Since(killedAt)
	close(start)
	exchanging.Wait()
	return closed, time.Since(killedAt), errors.Join(errs...)
}

type addStream = grpc.BidiStreamingClient[counter.AddRequest, counter.AddReply]

// openAddStreams opens n connections to the fleet's server, each with a stream that has been used.
// They are closed when ctx ends.
func openAddStreams(ctx context.Context, f *fleet.Fleet, n int) ([]addStream, error) {
	v, err := f.View(ctx)
	if err != nil {
		return nil, err
	}
	m := meter.New(0)
	streams := make([]addStream, n)
	for i := range streams {
		conn, err := f.System.Dial(system.Target{Servers: []string{v.Primary().Addr}}, m)
		if err != nil {
			return nil, err
		}
		context.AfterFunc(ctx, func() { _ = conn.Close() }) // fails only if it is closed already
		if streams[i], err = counter.NewStreamsClient(conn).AddEach(ctx); err != nil {
			return nil, err
		}
		if err := exchange(streams[i]); err != nil {
			return nil, err
		}
	}
	return streams, nil
}

// exchange sends a message and waits for the response.
func exchange(s addStream) error {
	if err := s.Send(&counter.AddRequest{Key: system.Key(0), Delta: 1}); err != nil {
		return err
	}
	_, err := s.Recv()
	return err
}
