//go:build linux

// Command chaos injects random faults into real processes and checks the replication guarantees.
//
//	go run ./system/chaos/cmd/chaos -duration 10m
//	go run ./system/chaos/cmd/chaos -seed 17 -levels Stable
//
// It uses network namespaces if iproute2 is installed and the machine permits them, and TCP relays
// otherwise. On a violation it exits with status 1 and keeps the logs.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/test/system/chaos"
)

func main() {
	var c chaos.Config
	flag.Uint64Var(&c.Seed, "seed", rand.Uint64()>>32, "random seed")
	flag.DurationVar(&c.Duration, "duration", 2*time.Minute, "how long to inject faults")
	flag.StringVar(&c.Dir, "dir", "", "directory for logs and data (default: temporary, kept after a failure)")
	flag.BoolVar(&c.Relays, "relays", false, "use TCP relays even if network namespaces are available")
	flag.BoolVar(&c.Clocks, "clocks", true, "inject wall-clock jumps into replicas and clients")
	flag.BoolVar(&c.Tables, "tables", true, "use tables and keys at two of every three levels")
	flag.BoolVar(&c.QuorumCommit, "quorum-commit", false, "use quorum commit, and so always Stable and Sync")
	flag.BoolVar(&c.DefaultFloor, "default-floor", false, "use the library's default MinInSync instead of 1")
	flag.StringVar(&c.Bin, "bin", "", "directory with prebuilt ledger and etcd binaries (default: build them)")
	without := flag.String("without", "", "protocol rule to disable, as named by make mutants; the run should fail")
	levels := flag.String("levels", "Reflected,Direct,Stable", "comma-separated levels to run in sequence")
	flag.IntVar(&c.Groups, "groups", 0,
		"number of groups: 1, or 2 for nested calls (default: random)")
	flag.StringVar(&c.Disks, "disks", "", "journal durability: Async, Sync or none (default: random)")
	faults := flag.String("faults", "",
		"semicolon-separated fault names, as printed in the result table (default: all)")
	flag.Parse()
	if !slices.Contains([]string{"", "Async", "Sync", "none"}, c.Disks) {
		fmt.Fprintf(os.Stderr, "chaos: invalid -disks %q: want Async, Sync or none\n", c.Disks)
		os.Exit(2)
	}
	if *faults != "" {
		c.Faults = strings.Split(*faults, ";")
	}
	for _, name := range strings.Split(*levels, ",") {
		level, err := understudy.ParseLevel(name)
		if err != nil {
			fmt.Fprintln(os.Stderr, "chaos:", err)
			os.Exit(2)
		}
		c.Levels = append(c.Levels, level)
	}
	c.Out = os.Stdout
	var err error
	if chaos.Inside() {
		err = run(c)
	} else {
		err = buildAndRun(c, *without)
	}
	if err != nil {
		if !errors.Is(err, errReported) {
			fmt.Fprintln(os.Stderr, "chaos:", err)
		}
		os.Exit(1)
	}
}

// errReported is a failure whose details have already been printed.
var errReported = errors.New("chaos run failed")

// buildAndRun builds the binaries and runs the test, in namespaces if possible.
func buildAndRun(c chaos.Config, without string) error {
	if err := chaos.CheckNamespaces(); err != nil && !c.Relays {
		fmt.Println(err)
		c.Relays = true
	}
	dir, err := os.MkdirTemp("", "understudy-chaos-")
	if err != nil {
		return err
	}
	logs := dir
	if c.Dir != "" {
		logs = c.Dir
	}
	c.Dir = logs
	if c.Bin == "" {
		c.Bin = dir
		if err := chaos.Build(dir, c.Clocks, without); err != nil {
			return err
		}
	}
	if c.Relays {
		err = run(c)
	} else {
		err = chaos.Enter([]string{
			"-seed", fmt.Sprint(c.Seed), "-duration", c.Duration.String(), "-dir", c.Dir, "-bin", c.Bin,
			"-clocks=" + fmt.Sprint(c.Clocks), "-levels", levelNames(c.Levels), "-groups", fmt.Sprint(c.Groups),
			"-disks", c.Disks, "-tables=" + fmt.Sprint(c.Tables), "-quorum-commit=" + fmt.Sprint(c.QuorumCommit),
			"-default-floor=" + fmt.Sprint(c.DefaultFloor), "-faults", strings.Join(c.Faults, ";"),
		}, os.Stdout)
	}
	if err != nil {
		fmt.Fprintf(os.Stderr, "chaos: %v; logs are in %s\n", err, logs)
		return errReported
	}
	return os.RemoveAll(dir)
}

func levelNames(levels []understudy.Level) string {
	var names []string
	for _, l := range levels {
		names = append(names, l.String())
	}
	return strings.Join(names, ",")
}

// run injects the faults and prints the report.
func run(c chaos.Config) error {
	ctx, cancel := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer cancel()
	report, err := chaos.Run(ctx, c)
	if err != nil {
		fmt.Fprintf(os.Stdout, "%v\n(seed %d)\n", err, c.Seed)
		err = errReported
	}
	report.Write(os.Stdout)
	return err
}
