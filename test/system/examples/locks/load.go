package main

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/understudy-rpc/understudy/examples/locks/lockspb"
	"github.com/understudy-rpc/understudy/test/harness/demo"
)

const (
	contendedLock = "contended" // the callers take turns with it
	renewedLock   = "renewed"   // one owner keeps it for the whole run
	abandonedLock = "abandoned" // each owner lets its lease end

	lease         = 4 * time.Second
	holdTime      = 20 * time.Millisecond
	renewInterval = 5 * time.Millisecond
	callTimeout   = time.Minute
	retryInterval = 50 * time.Millisecond
)

// load runs the callers, and the owner of renewedLock, whose calls also detect stalls.
type load struct {
	demo.Recorder
	client  pb.LocksClient
	callers int

	began              time.Time
	stopping, stopped  atomic.Bool // the callers, and then the renewals
	contending, owning sync.WaitGroup

	mu       sync.Mutex // guards observed
	observed observations
}

// Start implements demo.Load.
func (l *load) Start() {
	l.began = time.Now()
	l.owning.Go(l.keepRenewing)
	l.contending.Go(l.keepAbandoning)
	for i := range l.callers {
		l.contending.Go(func() {
			for !l.stopping.Load() {
				l.useLock(fmt.Sprint("caller", i))
			}
		})
	}
}

// Stop implements demo.Load.
func (l *load) Stop() any {
	l.stopping.Store(true)
	l.contending.Wait()
	l.stopped.Store(true)
	l.owning.Wait()
	return l.observed
}

func (l *load) now() time.Duration { return time.Since(l.began) }

// retry repeats a call while the group is unavailable, which means that the call had no effect.
func retry(call func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	for {
		if err := call(ctx); status.Code(err) != codes.Unavailable || ctx.Err() != nil {
			return err
		}
		time.Sleep(retryInterval)
	}
}

// acquire waits for a lock. The result has no end yet.
func (l *load) acquire(name, owner string) (g grant, err error) {
	err = retry(func(ctx context.Context) error {
		g.Requested = l.now()
		lock, err := l.client.Acquire(ctx, &pb.AcquireRequest{Name: name, Owner: owner, Lease: durationpb.New(lease),
			Wait: durationpb.New(callTimeout)})
		g.Token = lock.GetToken()
		return err
	})
	g.Held.From = l.now()
	l.Add(time.Now(), err) // the wait for a lock is not a slow call
	return g, err
}

func (l *load) useLock(owner string) {
	g, err := l.acquire(contendedLock, owner)
	if err != nil {
		time.Sleep(retryInterval)
		return
	}
	time.Sleep(holdTime)
	g.Held.To = l.now()
	began := time.Now()
	l.Add(began, retry(func(ctx context.Context) error {
		_, err := l.client.Release(ctx, &pb.ReleaseRequest{Name: contendedLock, Token: g.Token})
		return err
	}))
	l.mu.Lock()
	defer l.mu.Unlock()
	l.observed.Grants = append(l.observed.Grants, g)
}

// keepRenewing holds renewedLock until the load stops or a call fails.
func (l *load) keepRenewing() {
	g, err := l.acquire(renewedLock, "owner")
	for last := time.Duration(0); err == nil && !l.stopped.Load(); {
		time.Sleep(renewInterval)
		began := time.Now()
		err = retry(func(ctx context.Context) error {
			_, err := l.client.Renew(ctx, &pb.RenewRequest{Name: renewedLock, Token: g.Token,
				Lease: durationpb.New(lease)})
			return err
		})
		l.Add(began, err)
		now := l.now()
		if now-last > minStall {
			l.mu.Lock()
			l.observed.Stalls = append(l.observed.Stalls, interval{last, now})
			l.mu.Unlock()
		}
		last = now
	}
}

// keepAbandoning takes abandonedLock whenever it is free, until the load stops or a call fails.
func (l *load) keepAbandoning() {
	var last abandonment
	var primary string
	for ; !l.stopping.Load(); time.Sleep(retryInterval) {
		began := l.now()
		var server peer.Peer
		err := retry(func(ctx context.Context) error {
			_, err := l.client.Acquire(ctx, &pb.AcquireRequest{Name: abandonedLock, Owner: "owner",
				Lease: durationpb.New(lease)}, grpc.Peer(&server))
			return err
		})

		previous := primary
		primary = fmt.Sprint(server.Addr)
		if previous != "" && previous != primary {
			l.mu.Lock()
			l.observed.Failovers = append(l.observed.Failovers, interval{began - retryInterval, l.now()})
			l.mu.Unlock()
		}

		if status.Code(err) == codes.Aborted { // the lock is held
			last.Ended.From = began
			continue
		}
		l.Add(time.Now(), err)
		if err != nil {
			return
		}

		last.Ended.To = l.now()
		if last.Set != (interval{}) {
			l.mu.Lock()
			l.observed.Abandoned = append(l.observed.Abandoned, last)
			l.mu.Unlock()
		}
		last = abandonment{Set: interval{began, last.Ended.To}}
	}
}
