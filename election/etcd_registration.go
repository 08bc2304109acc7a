package election

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
)

func (e *etcd) Register(ctx context.Context, replica Replica, displaces Member) (Registration, error) {
	if e.invalid != nil {
		return nil, e.invalid
	}
	l, err := e.publish(ctx, replica, displaces)
	if err != nil {
		return nil, err
	}
	runCtx, stop := context.WithCancel(context.Background())
	r := &registration{
		e:       e,
		replica: replica,
		stop:    stop,
		stopped: make(chan struct{}),
		lost:    make(chan struct{}),
		lease:   l.id,
		newest:  l.rev,
	}
	go r.run(runCtx, l)
	return r, nil
}

// A lease is an etcd lease with a registration key attached.
type lease struct {
	id      clientv3.LeaseID
	ttl     time.Duration // as granted by etcd
	renewed time.Time     // start of the last successful grant or renewal
	rev     int64         // the ModRevision of the key
}

// publish writes replicas/<name> under a new lease. The key must be absent, or belong to the same
// incarnation or to the member given in displaces.
func (e *etcd) publish(ctx context.Context, replica Replica, displaces Member) (*lease, error) {
	key := e.keys.replica(replica.Name)
	mod, err := e.checkNameAvailable(ctx, key, replica, displaces)
	if err != nil {
		return nil, err
	}
	start := time.Now()
	grant, err := e.grant(ctx)
	if err != nil {
		return nil, fmt.Errorf("election: register: lease: %w", err)
	}
	for {
		resp, err := e.commit(ctx, "register", []clientv3.Cmp{unchanged(key, mod)},
			clientv3.OpPut(key, encodeReplica(replica), clientv3.WithLease(grant.ID)))
		if err == nil && resp.Succeeded {
			ttl := time.Duration(grant.TTL) * time.Second
			return &lease{id: grant.ID, ttl: ttl, renewed: start, rev: resp.Header.Revision}, nil
		}
		if err == nil || errors.Is(err, errAmbiguousRetry) { // lost a race, possibly to our own earlier attempt
			mod, err = e.checkNameAvailable(ctx, key, replica, displaces)
		}
		if err != nil {
			return nil, err // leave the lease to expire
		}
	}
}

// checkNameAvailable returns the key's ModRevision (0 if absent) if replica may overwrite it.
func (e *etcd) checkNameAvailable(ctx context.Context, key string, replica Replica, displaces Member) (int64, error) {
	holder, held, err := e.readReplica(ctx, key, replica.Name)
	switch {
	case err != nil:
		return 0, fmt.Errorf("election: register: %w", err)
	case held.mod == 0, replica.MayDisplace(holder.Member, displaces):
		return held.mod, nil
	default:
		return 0, &NameTakenError{Holder: holder, since: held.mod}
	}
}

// readReplica returns the holder of a name and its entry, or zero values if the name is free.
func (e *etcd) readReplica(ctx context.Context, key, name string) (Replica, entry, error) {
	resp, err := e.get(ctx, key)
	if err != nil {
		return Replica{}, entry{}, err
	}
	if len(resp.Kvs) == 0 {
		return Replica{}, entry{}, nil
	}
	kv := e.keys.newEntry(resp.Kvs[0])
	r, err := decodeReplica(name, kv.value)
	if err != nil {
		return Replica{}, entry{}, malformed(key, err)
	}
	return r, kv, nil
}

// A registration is maintained by the run goroutine, which Register starts and which exits on Close
// or when the name is lost. It blocks only on etcd, with a context that Close cancels.
type registration struct {
	e       *etcd
	replica Replica
	stop    context.CancelFunc
	stopped chan struct{} // closed when run has returned

	lost chan struct{}

	mu     sync.Mutex // guards the fields below
	lease  clientv3.LeaseID
	newest int64 // highest ModRevision written, including writes lost in a rollback
	err    error // set before lost is closed
}

func (r *registration) Replica() Replica { return r.replica }

func (r *registration) Lost() <-chan struct{} { return r.lost }

func (r *registration) Err() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.err
}

func (r *registration) Close(ctx context.Context) error {
	if errors.Is(r.lose(ErrClosed), ErrClosed) {
		return nil // already closed
	}
	r.stop()
	<-r.stopped
	// The lease expires after its TTL anyway, so do not try for longer.
	ctx, cancel := context.WithTimeout(ctx, r.e.ttl)
	defer cancel()
	if err := r.e.revoke(ctx, r.leaseID()); err != nil && !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return fmt.Errorf("election: close: lease not revoked and left to expire: %w", err)
	}
	return nil
}

// lose ends the registration with cause. If it has already ended, lose returns the earlier cause.
func (r *registration) lose(cause error) (before error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.err == nil {
		r.err = cause
		close(r.lost)
		return nil
	}
	return r.err
}

func (r *registration) leaseID() clientv3.LeaseID {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.lease
}

func (r *registration) newestPut() int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.newest
}

func (r *registration) key() string { return r.e.keys.replica(r.replica.Name) }

// run renews the lease and re-registers when it expires, until the name is lost or ctx is done.
func (r *registration) run(ctx context.Context, l *lease) {
	defer close(r.stopped)
	for {
		err := r.keepAlive(ctx, l)
		if ctx.Err() != nil || r.loseIfNameTaken(err) {
			return
		}
		r.e.log.During(logs.Outage).Warn("registration lapsed; re-registering",
			"replica", r.replica.Member, "err", err)
		l = r.reregister(ctx)
		if l == nil {
			return
		}
	}
}

// reregister retries registration under a new lease. It returns nil if the registration has ended.
func (r *registration) reregister(ctx context.Context) *lease {
	for delays := retryDelays(); ; awaitRetry(ctx, delays) {
		attempt, cancel := context.WithTimeout(ctx, 2*r.e.ttl) // for three requests in sequence
		l, err := r.e.publish(attempt, r.replica, Member{})    // displace no other process
		cancel()
		if err == nil {
			r.mu.Lock()
			r.lease = l.id
			// Revisions go back if etcd is restored from a backup. Keep the highest, by which
			// loseIfNameTaken tells a restored key from that of a newer process.
			r.newest = max(r.newest, l.rev)
			r.mu.Unlock()
			return l
		}
		if ctx.Err() != nil || r.loseIfNameTaken(err) {
			return nil
		}
		// During keeps this warning in the replica's status only while the outage lasts.
		r.e.log.During(logs.Outage).Warn("re-registration failed; retrying", "replica", r.replica.Member, "err", err)
	}
}

// loseIfNameTaken ends the registration and returns true if err shows a newer holder of the name.
func (r *registration) loseIfNameTaken(err error) bool {
	var taken *NameTakenError
	if !errors.As(err, &taken) {
		return false
	}
	if taken.since <= r.newestPut() {
		// Keep the registration: the conflicting key is no newer than our last write, so etcd was
		// restored from a backup. The key is our own under an earlier lease, or will expire.
		return false
	}
	_ = r.lose(taken) // the registration may already be lost
	r.e.log.Warn("replica name taken by another incarnation; give each process a unique name",
		"replica", r.replica.Member, "holder", taken.Holder.Member)
	return true
}

// renewalsPerKeyCheck is the number of successful renewals between two reads of the key.
const renewalsPerKeyCheck = 3

// keepAlive renews the etcd lease of a replica's registration until it expires, or the key is
// deleted or taken (*NameTakenError), and returns the cause.
func (r *registration) keepAlive(ctx context.Context, l *lease) error {
	interval := min(l.ttl/3, time.Second).Round(100 * time.Millisecond)
	now := clock.System()
	for renewals, start := 1, l.renewed; ; renewals++ {
		// Sleep until the clock's next tick, so that the registrations of a process wake together.
		// But start at most one interval after the previous renewal began, even if that was slow.
		select {
		case <-time.After(min(now.UntilNextPeriod(interval), interval-time.Since(start))):
		case <-ctx.Done():
			return ctx.Err()
		}
		start = time.Now()

		// Allow the rest of the TTL, and at least half a TTL. A renewal that seems late may still
		// succeed, because etcd received the previous one only after l.renewed.
		attempt, done := context.WithTimeout(ctx, max(l.ttl-time.Since(l.renewed), l.ttl/2))
		err := r.e.renew(attempt, l.id)
		if err == nil {
			l.renewed = start
			if renewals%renewalsPerKeyCheck != 0 {
				done()
				continue
			}
		}

		// After a failure, and after every few renewals, check that the key still has this lease.
		// Poll it, because a watch could be stuck on a hung etcd member.
		holder, held, keyErr := r.e.readReplica(attempt, r.key(), r.replica.Name)
		done()
		if keyErr == nil {
			keyErr = r.check(l, holder, held)
		} else if !errors.As(keyErr, new(*MalformedError)) {
			keyErr = nil // a failed read does not show that the key is lost
		}
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case keyErr != nil:
			return keyErr
		}

		// Retry a failed renewal unless etcd has dropped the lease, or a whole TTL has passed.
		if errors.Is(err, rpctypes.ErrLeaseNotFound) || time.Since(l.renewed) >= l.ttl {
			return errExpired
		}
	}
}

var (
	errExpired = errors.New("lease expired")
	errDeleted = errors.New("registration key was deleted")
)

// check returns nil if the registration key still has lease l. Any other lease is a NameTakenError,
// even for the same incarnation, or two registrations would overwrite each other indefinitely.
func (r *registration) check(l *lease, holder Replica, held entry) error {
	switch {
	case held.mod == 0:
		return errDeleted
	case held.lease == int64(l.id):
		return nil
	default:
		return &NameTakenError{Holder: holder, since: held.mod}
	}
}
