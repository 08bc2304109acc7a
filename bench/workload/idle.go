package workload

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/measure"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// idleConfig holds the flags of the idle benchmark.
type idleConfig struct {
	base     string
	programs [2]string // built from base and from the working tree, unless given
	groups   []int
	rounds   int
	window   time.Duration
}

// Idle runs idle groups of the working tree and of a base commit
// at the same time, each with its own etcd, and prints their CPU use as name=value lines.
func Idle(args []string, out, errOut io.Writer) error {
	cfg, err := parseIdle(args, errOut)
	if err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(20 * time.Minute)
	defer cancel()
	if cfg.programs[atBase] == "" {
		dir, err := os.MkdirTemp("", "bench-idle-")
		if err != nil {
			return err
		}
		defer os.RemoveAll(dir)
		if cfg.programs, err = buildBoth(ctx, dir, cfg.base); err != nil {
			return err
		}
	}
	for _, groups := range cfg.groups {
		samples, err := compareIdle(ctx, cfg, groups, errOut)
		if err != nil {
			return fmt.Errorf("%d groups: %w", groups, err)
		}
		writeIdle(out, groups, samples)
	}
	return nil
}

func parseIdle(args []string, errOut io.Writer) (cfg idleConfig, err error) {
	groups := "1,50"
	err = cli.Parse("idle", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&cfg.base, "base", cmp.Or(os.Getenv("BASE"), "HEAD"), baseUsage)
		f.StringVar(&cfg.programs[atBase], "base-program", "", "a bench `binary` to use instead of building -base")
		f.StringVar(&groups, "groups", groups, "comma-separated `numbers` of groups, which share three processes")
		f.IntVar(&cfg.rounds, "rounds", 5, "number of measurement windows")
		f.DurationVar(&cfg.window, "window", 6*time.Second, "duration of one measurement window")
	}, func() error {
		for s := range strings.SplitSeq(groups, ",") {
			n, err := strconv.Atoi(s)
			if err != nil || n < 1 {
				return fmt.Errorf("-groups: %q is not a positive number", s)
			}
			cfg.groups = append(cfg.groups, n)
		}
		return cli.ErrorIf(cfg.rounds < 1 || cfg.window <= 0, "-rounds and -window must be positive")
	})
	return cfg, err
}

// idleUsage is the cumulative usage of one revision, or its rate per second.
type idleUsage struct {
	replicas, etcd float64 // seconds of CPU time
	requests       float64 // RPCs that etcd has received
}

// writeIdle prints the medians of the samples, which are indexed by revision.
func writeIdle(out io.Writer, groups int, samples [][2]idleUsage) {
	figure := func(name string, value func(base, tree idleUsage) float64) {
		var values []float64
		for _, s := range samples {
			values = append(values, value(s[atBase], s[atTree]))
		}
		fmt.Fprintf(out, "idle_%s_%d=%.2f\n", name, groups, stats.Median(values))
	}
	figure("cpu_x_base", func(b, t idleUsage) float64 { return t.replicas / b.replicas })
	figure("cpu_with_etcd_x_base", func(b, t idleUsage) float64 {
		return (t.replicas + t.etcd) / (b.replicas + b.etcd)
	})
	figure("cpu_percent", func(_, t idleUsage) float64 { return 100 * t.replicas })
	figure("base_cpu_percent", func(b, _ idleUsage) float64 { return 100 * b.replicas })
	figure("etcd_requests_per_second", func(_, t idleUsage) float64 { return t.requests })
	figure("base_etcd_requests_per_second", func(b, _ idleUsage) float64 { return b.requests })
}

// compareIdle returns the rates of both revisions in cfg.rounds undisturbed windows.
func compareIdle(ctx context.Context, cfg idleConfig, groups int, progress io.Writer) ([][2]idleUsage, error) {
	var sides [2]idleSide
	for _, i := range []int{atTree, atBase} { // the base's idle load would slow down the other start
		defer sides[i].stop()
		if err := sides[i].start(ctx, cfg.programs[i], groups); err != nil {
			return nil, fmt.Errorf("start %s: %w", [2]string{atBase: cfg.base, atTree: "the working tree"}[i], err)
		}
	}
	var samples [][2]idleUsage
	for discarded := 0; len(samples) < cfg.rounds; {
		s, err := sampleIdle(ctx, &sides, cfg.window)
		switch {
		case err == nil:
			samples = append(samples, s)
			fmt.Fprintf(progress, "%d groups: CPU × %.3f\n", groups, s[atTree].replicas/s[atBase].replicas)
		case !errors.Is(err, fleet.ErrDisturbed) || discarded == cfg.rounds+measure.MaxRetries:
			return nil, err
		default:
			discarded++
			fmt.Fprintf(progress, "%d groups: discarded a window: %v\n", groups, err)
		}
	}
	return samples, nil
}

// sampleIdle measures both revisions during the same window.
func sampleIdle(ctx context.Context, sides *[2]idleSide, window time.Duration) (rates [2]idleUsage, err error) {
	var before [2]idleReading
	for i := range sides {
		if before[i], err = sides[i].read(ctx); err != nil {
			return rates, err
		}
	}
	if err := cli.Pause(ctx, window); err != nil {
		return rates, err
	}
	for i, b := range before {
		now, err := sides[i].read(ctx)
		if err != nil {
			return rates, err
		}
		if fleet.Disturbed(b.view, now.view) {
			return rates, fleet.ErrDisturbed
		}
		elapsed := now.at.Sub(b.at).Seconds()
		rates[i] = idleUsage{replicas: (now.replicas - b.replicas) / elapsed, etcd: (now.etcd - b.etcd) / elapsed,
			requests: (now.requests - b.requests) / elapsed}
	}
	return rates, nil
}

// idleSide holds the processes of one revision.
type idleSide struct {
	etcd     *control.Child
	etcdAddr string
	fleet    *fleet.Fleet
}

// start starts the groups, checks that every replica executes calls, and then stops the client.
func (s *idleSide) start(ctx context.Context, program string, groups int) (err error) {
	if s.etcd, err = control.StartChild("", "etcd", "idle-etcd"); err != nil {
		s.etcd = nil
		return err
	}
	e, err := s.etcd.Request(ctx, control.Command{Do: control.DoStatus}, fleet.StartTimeout)
	if err != nil {
		return err
	}
	s.etcdAddr = e.Server.Addr
	reflected, _ := system.Find("reflected")
	cfg := fleet.Config{Program: program, Replicas: 3, Groups: groups, Request: 100, Deadline: fleet.StartTimeout}
	if s.fleet, err = fleet.Start(ctx, reflected, cfg, s.etcdAddr); err != nil {
		return err
	}
	_, _, err = s.fleet.Burst(ctx, 1, time.Millisecond)
	s.fleet.Client.Shutdown(fleet.StopGrace)
	s.fleet.Client = nil
	return err
}

func (s *idleSide) stop() {
	if s.fleet != nil {
		s.fleet.Stop()
	}
	if s.etcd != nil {
		s.etcd.Shutdown(fleet.StopGrace)
	}
}

// idleReading is the state of one revision at one time.
type idleReading struct {
	idleUsage
	view fleet.View
	at   time.Time
}

func (s *idleSide) read(ctx context.Context) (r idleReading, err error) {
	if r.view, err = s.fleet.View(ctx); err != nil {
		return r, err
	}
	if r.requests, err = countEtcdRequests(ctx, s.etcdAddr); err != nil {
		return r, err
	}
	r.at = time.Now()
	cpu := make([]float64, 1+len(s.fleet.Servers))
	err = fleet.RequestAll(ctx, append([]*control.Child{s.etcd}, s.fleet.Servers...),
		control.Command{Do: control.DoUsage}, control.RequestTimeout,
		func(i int, e control.Event) { cpu[i] = e.Usage.CPU().Seconds() })
	r.etcd = cpu[0]
	for _, c := range cpu[1:] {
		r.replicas += c
	}
	return r, err
}

// countEtcdRequests returns the number of RPCs that etcd has received, from its metrics.
func countEtcdRequests(ctx context.Context, addr string) (total float64, err error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+addr+"/metrics", nil)
	if err != nil {
		return 0, err
	}
	req.Close = true
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()
	lines := bufio.NewScanner(resp.Body)
	for lines.Scan() {
		if name, value, _ := strings.Cut(lines.Text(), " "); strings.HasPrefix(name, "grpc_server_started_total{") {
			n, err := strconv.ParseFloat(value, 64)
			if err != nil {
				return 0, err
			}
			total += n
		}
	}
	return total, lines.Err()
}

// IdleEtcd runs etcd in a process of its own, so that its CPU time can be measured.
func IdleEtcd(_ []string, out, _ io.Writer) error {
	signal.Ignore(os.Interrupt) // the parent process handles Ctrl-C
	ctx := context.Background()
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return err
	}
	err = control.Serve(ctx, os.Stdin, out, nil, func(context.Context, control.Command) (control.Event, error) {
		return control.Event{Server: &control.ServerReport{Addr: etcd.Addr}}, nil
	})
	return errors.Join(err, etcd.Stop())
}
