//go:build linux

// Command network runs the network trials: scripted faults of real processes on hosts in separate
// network namespaces. It needs iproute2 and nftables.
//
//	go run ./system/chaos/cmd/network
//	go run ./system/chaos/cmd/network primary-x-backups loss-5
//
// Each trial has its own namespaces, which the kernel removes when it ends. The last line counts
// the failed trials, and the lost and duplicated calls. After a failure the command exits with
// status 1 and keeps the logs.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"sync"
	"syscall"

	"github.com/understudy-rpc/understudy/test/system/chaos"
)

var (
	hold     = flag.Duration("hold", chaos.MinHold, "duration of each fault")
	parallel = flag.Int("parallel", 4, "number of trials that run at the same time")
	quorum   = flag.Bool("quorum-commit", false, "give the group quorum commit")
	bin      = flag.String("bin", "", "directory with prebuilt ledger and etcd binaries (default: build them)")
	dir      = flag.String("dir", "", "directory for logs (default: temporary, kept after a failure)")
)

func main() {
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer stop()
	trials, err := selectTrials(flag.Args())
	switch {
	case err != nil:
	case chaos.Inside():
		trials[0].QuorumCommit = *quorum
		err = json.NewEncoder(os.Stdout).Encode(trials[0].Run(ctx, *bin, *dir, *hold))
	default:
		err = buildAndRun(ctx, trials)
	}
	if err != nil {
		if !errors.Is(err, errFailed) {
			fmt.Fprintln(os.Stderr, "network:", err)
		}
		os.Exit(1)
	}
}

// errFailed means that the output lists a failed trial.
var errFailed = errors.New("a trial failed")

func selectTrials(names []string) (selected []chaos.Trial, err error) {
	if len(names) == 0 {
		return chaos.Trials, nil
	}
	var all []string
	for _, t := range chaos.Trials {
		all = append(all, t.Name)
	}
	for _, name := range names {
		i := slices.Index(all, name)
		if i < 0 {
			return nil, fmt.Errorf("unknown trial %q; the trials are %v", name, all)
		}
		selected = append(selected, chaos.Trials[i])
	}
	return selected, nil
}

func buildAndRun(ctx context.Context, trials []chaos.Trial) error {
	if *hold < chaos.MinHold || *parallel < 1 {
		return fmt.Errorf("-hold must be at least %v, and -parallel at least 1", chaos.MinHold)
	}
	if _, err := exec.LookPath("nft"); err != nil {
		return fmt.Errorf("%w; install nftables", err)
	}
	if err := chaos.CheckNamespaces(); err != nil {
		return err
	}
	temp, err := os.MkdirTemp("", "understudy-network-")
	if err != nil {
		return err
	}
	if *dir == "" {
		*dir = temp
	}
	if *bin == "" {
		*bin = temp
		err = chaos.Build(temp, false, "")
	}
	if err == nil {
		err = runAll(ctx, trials)
	}
	if errors.Is(err, errFailed) && *dir == temp {
		return err
	}
	return errors.Join(err, os.RemoveAll(temp))
}

// runAll prints a line for each trial as it ends, and then the totals.
func runAll(ctx context.Context, trials []chaos.Trial) error {
	var mu sync.Mutex // guards the totals and the output
	var calls, failed, lost, duplicated int
	var running sync.WaitGroup
	slots := make(chan struct{}, *parallel)
	for i, t := range trials {
		slots <- struct{}{}
		if ctx.Err() != nil {
			break
		}
		running.Go(func() {
			defer func() { <-slots }()
			logs := filepath.Join(*dir, fmt.Sprint(i+1, "-", t.Name))
			res := runInNamespaces(t, logs)
			verdict := "ok"
			mu.Lock()
			defer mu.Unlock()
			calls += res.Calls
			lost += res.Lost
			duplicated += res.Duplicated
			if len(res.Failures) > 0 {
				failed++
				verdict = "FAIL"
				res.Failures = append(res.Failures, "logs are in "+logs)
			}
			fmt.Printf("%-4s %-26s primary=%s%s  %.100s\n", verdict, t.Name, res.Primary, res.Pauses, res.Reason)
			for _, f := range res.Failures {
				fmt.Println("     " + f)
			}
		})
	}
	running.Wait()
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	fmt.Printf("trials=%d calls=%d failed=%d lost=%d duplicated=%d\n", len(trials), calls, failed, lost, duplicated)
	if failed > 0 {
		return errFailed
	}
	return nil
}

func runInNamespaces(t chaos.Trial, logs string) (res chaos.TrialResult) {
	var out bytes.Buffer
	err := chaos.Enter([]string{"-hold", hold.String(), "-bin", *bin, "-dir", logs,
		"-quorum-commit=" + fmt.Sprint(*quorum), t.Name}, &out)
	if err == nil {
		err = json.Unmarshal(out.Bytes(), &res)
	}
	if err != nil {
		res.Failures = append(res.Failures, err.Error())
	}
	return res
}
