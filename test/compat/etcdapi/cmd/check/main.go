// Command check runs etcd's own client and kube-apiserver on the service of package etcdapi. Run it
// with make suite NAME=kube-apiserver, which provides the programs. README.md describes its steps.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/understudy-rpc/understudy/test/harness/etcdcluster"
)

var (
	etcdProgram      = flag.String("etcd", "etcd", "the etcd `program`")
	serverProgram    = flag.String("server", "etcdapi", "the `program` of the replicas")
	apiServerProgram = flag.String("kube-apiserver", "kube-apiserver", "the kube-apiserver `program`")

	seed         = flag.Uint64("seed", uint64(time.Now().Unix()), "seed of the requests; the default is the time")
	requestCount = flag.Int("requests", 4000, "number of random requests to compare with etcd")
	leaseCount   = flag.Int("leases", 1000, "number of leases to keep on one client; 0 skips that step")
	killCount    = flag.Int("kills", 12, "number of times to kill the primary; 0 skips that step")
)

const (
	callTimeout = 15 * time.Second

	// waitTimeout limits each wait for a start or for outstanding events.
	waitTimeout = 2 * time.Minute

	downtime = time.Second     // from a kill to the restart
	uptime   = 3 * time.Second // from the moment that all replicas are ready to the next kill
)

func main() {
	flag.Parse()
	dir, err := os.MkdirTemp("", "kube-apiserver-")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}

	if err := run(dir); err != nil {
		fmt.Fprintf(os.Stderr, "FAIL: %v\nThe logs and the data are in %s\n", err, dir)
		os.Exit(1)
	}
	_ = os.RemoveAll(dir) // leftover files do not change the result
}

func run(dir string) error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	ctx, cancel := context.WithTimeout(ctx, 30*time.Minute)
	defer cancel()

	group, err := etcdcluster.StartGroup(ctx, filepath.Join(dir, "group"), *etcdProgram, *serverProgram)
	if err != nil {
		return fmt.Errorf("start the group: %w", err)
	}
	defer group.Stop()

	if err := compareWithEtcd(ctx, dir, group); err != nil {
		return fmt.Errorf("compare with etcd, with -seed %d: %w", *seed, err)
	}
	if *leaseCount > 0 {
		if err := keepLeases(ctx, group); err != nil {
			return fmt.Errorf("keep leases: %w", err)
		}
	}
	if *killCount > 0 {
		return runUnderKills(ctx, dir, group)
	}
	return nil
}

// runUnderKills kills primaries while kube-apiserver and etcd's client use the group.
func runUnderKills(ctx context.Context, dir string, group *etcdcluster.Cluster) error {
	api, err := startAPIServer(ctx, filepath.Join(dir, "kube-apiserver"), group.Addrs)
	if err != nil {
		return fmt.Errorf("start kube-apiserver: %w", err)
	}
	defer api.process.KillAndWait()

	objects := newLedger()
	values := newLedger()
	tasks, ctx := errgroup.WithContext(ctx)
	killing, endKills := context.WithCancel(ctx)
	defer endKills()

	tasks.Go(func() error { return createAndWatch(ctx, killing.Done(), api, objects) })
	tasks.Go(func() error { return checkHistory(ctx, killing.Done(), dir, group, values) })
	tasks.Go(func() error {
		defer endKills()
		return killPrimaries(ctx, group, objects, values)
	})
	if err := tasks.Wait(); err != nil {
		return err
	}

	lost := append(objects.lost(), values.lost()...)
	duplicated := append(objects.duplicated(), values.duplicated()...)
	fmt.Printf("requests=%d leases=%d kills=%d objects=%d writes=%d lost=%d duplicated=%d\n",
		*requestCount, *leaseCount, *killCount, len(objects.acknowledged()), len(values.acknowledged()),
		len(lost), len(duplicated))
	if len(lost) > 0 || len(duplicated) > 0 {
		return fmt.Errorf("lost %q, duplicated %q", lost, duplicated)
	}
	return nil
}

func killPrimaries(ctx context.Context, group *etcdcluster.Cluster, ledgers ...*ledger) error {
	for kills := 0; ; kills++ {
		if _, err := group.AwaitLeader(ctx); err != nil {
			return fmt.Errorf("after %d kills: %w", kills, err)
		}
		pause(ctx.Done(), uptime)

		// A workload whose calls all fail would lose nothing, and pass.
		for _, l := range ledgers {
			if err := l.awaitProgress(ctx); err != nil {
				return fmt.Errorf("after %d kills: %w", kills, err)
			}
		}
		if kills == *killCount {
			return nil
		}

		primary, err := group.AwaitLeader(ctx)
		if err != nil {
			return err
		}
		fmt.Printf("kill %d: member%d\n", kills+1, primary)
		group.Kill(primary)
		pause(ctx.Done(), downtime)
		if err := group.Restart(primary); err != nil {
			return err
		}
	}
}

// pause waits for d, and returns false if stop is closed first.
func pause(stop <-chan struct{}, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-stop:
		return false
	}
}
