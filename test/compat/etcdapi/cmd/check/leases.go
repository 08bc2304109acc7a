package main

import (
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/etcdcluster"
)

const (
	leaseSeconds = 5
	holdTime     = 4 * leaseSeconds * time.Second
	leasedPrefix = "/leased/"
)

// keepLeases renews leases on one client, and so on one stream. Each lease has a key, which must
// exist until the renewals stop, and then disappear.
func keepLeases(ctx context.Context, group *etcdcluster.Cluster) error {
	client, err := group.Dial()
	if err != nil {
		return err
	}
	defer client.Close()

	renewing, stopRenewing := context.WithCancel(ctx)
	defer stopRenewing()
	var grants errgroup.Group
	grants.SetLimit(16)
	for range *leaseCount {
		grants.Go(func() error { return holdLease(renewing, client) })
	}
	if err := grants.Wait(); err != nil {
		return err
	}

	pause(ctx.Done(), holdTime)
	if err := expectLeasedKeys(ctx, client, *leaseCount); err != nil {
		return err
	}

	stopRenewing()
	pause(ctx.Done(), leaseSeconds*time.Second)
	if err := process.Poll(ctx, waitTimeout, func() error { return expectLeasedKeys(ctx, client, 0) }); err != nil {
		return err
	}
	fmt.Printf("leases: kept %d of %d s for %v, and all ended afterwards\n", *leaseCount, leaseSeconds, holdTime)
	return nil
}

// holdLease creates a lease with one key. The client renews it until ctx is done.
func holdLease(ctx context.Context, client *clientv3.Client) error {
	lease, err := client.Grant(ctx, leaseSeconds)
	if err != nil {
		return err
	}
	if _, err := client.KeepAlive(ctx, lease.ID); err != nil {
		return err
	}
	_, err = client.Put(ctx, fmt.Sprint(leasedPrefix, lease.ID), "", clientv3.WithLease(lease.ID))
	return err
}

func expectLeasedKeys(ctx context.Context, client *clientv3.Client, want int) error {
	resp, err := client.Get(ctx, leasedPrefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err != nil {
		return err
	}
	if resp.Count != int64(want) {
		return fmt.Errorf("%d leases have their key, want %d", resp.Count, want)
	}
	return nil
}
