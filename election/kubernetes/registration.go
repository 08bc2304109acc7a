package kubernetes

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/logs"
)

// registration implements election.Registration. Its run goroutine maintains it.
type registration struct {
	g       *group
	replica election.Replica
	token   string
	stop    context.CancelFunc
	stopped chan struct{} // closed when run has returned
	lost    chan struct{}

	// After Register returns, only run uses these.
	owner  types.UID // of the ConfigMap
	newest int64     // the highest revision at which the entry was written, even if rolled back

	mu     sync.Mutex // guards the fields below
	err    error      // set before lost is closed
	closed bool
}

// errUnchanged ends a transaction that has nothing to write.
var errUnchanged = errors.New("unchanged")

// Register implements election.Backend.
func (g *group) Register(
	ctx context.Context, replica election.Replica, displaces election.Member,
) (election.Registration, error) {
	if g.invalid != nil {
		return nil, g.invalid
	}
	reg := &registration{g: g, replica: replica, token: rand.Text(), stopped: make(chan struct{}),
		lost: make(chan struct{})}
	if err := g.update(ctx, "register", func(c *contents, data map[string]string) error {
		if e, held := c.entry(replica.Name); held && !replica.MayDisplace(e.Member, displaces) {
			return &election.NameTakenError{Holder: e.Replica}
		}
		// Report a missing permission now. An earlier renewal would keep a dead holder alive.
		reg.owner = c.object.UID
		if reg.owner != "" {
			if err := retry(ctx, isTransient, func() error { return reg.renew(ctx) }); err != nil {
				return fmt.Errorf("election: register: %w", err)
			}
		}
		reg.newest = reg.addTo(c, data)
		return nil
	}); err != nil {
		if errors.As(err, new(*election.NameTakenError)) {
			g.observeIfDue(ctx)
		}
		return nil, err
	}
	ctx, reg.stop = context.WithCancel(context.Background())
	stop := g.startMonitor(replica.Name)
	go func() {
		defer close(reg.stopped)
		defer stop()
		reg.run(ctx)
	}()
	return reg, nil
}

// IsRegistered implements election.Backend.
func (g *group) IsRegistered(c election.Contents, self election.Registration) (bool, error) {
	reg, ok := self.(*registration)
	if !ok || reg.g.name != g.name || reg.g.store.namespace != g.store.namespace {
		return false, &election.InvalidError{Field: "registration", Reason: "belongs to another group"}
	}
	e, _ := c.Version.(*contents).entry(reg.replica.Name)
	return e.Token == reg.token, nil
}

// addTo adds the registration to the data that replaces base, and returns the write's revision.
func (reg *registration) addTo(base *contents, data map[string]string) int64 {
	e := entry{reg.replica, reg.token, base.revision + 1, reg.g.ttl}
	data[entryKey(e.Name)] = string(encode(e))
	return e.Revision
}

func (g *group) heartbeatInterval() time.Duration { return min(g.ttl/3, time.Second) }

func (g *group) leaseName(replica string) string { return g.object + "." + label(replica) }

// renew changes the replica's Lease, and creates it if necessary. The ConfigMap owns the Lease, so
// that Kubernetes deletes both together.
func (reg *registration) renew(ctx context.Context) error {
	name := reg.g.leaseName(reg.replica.Name)
	return reg.g.store.apply(ctx, leases, name, lease{
		TypeMeta: leaseType,
		ObjectMeta: metav1.ObjectMeta{Name: name, Labels: map[string]string{managedBy: manager},
			OwnerReferences: []metav1.OwnerReference{{APIVersion: configMapType.APIVersion, Kind: configMapType.Kind,
				Name: reg.g.object, UID: reg.owner}}},
		Spec: leaseSpec{HolderIdentity: reg.replica.Member.String(), RenewTime: metav1.NowMicro()},
	})
}

// run sends heartbeats and restores the registration, until the name is lost or ctx is done.
func (reg *registration) run(ctx context.Context) {
	ticker := time.NewTicker(reg.g.heartbeatInterval())
	defer ticker.Stop()
	for failing := false; ; {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}

		err := reg.maintain(ctx)
		if taken, ok := errors.AsType[*election.NameTakenError](err); ok {
			reg.lose(taken)
			reg.g.log.Warn("replica name taken by another incarnation; give each process a unique name",
				"replica", reg.replica.Member, "holder", taken.Holder.Member)
			return
		}

		// Log only the first of consecutive failures.
		if err != nil && !failing && ctx.Err() == nil {
			reg.g.log.During(logs.Outage).Warn("cannot renew the registration; retrying",
				"replica", reg.replica.Member, "err", err)
		}
		failing = err != nil
	}
}

var (
	errExpired     = errors.New("the registration expired or was deleted")
	errOlderHolder = errors.New("the restored record has an earlier holder of the name, which has yet to expire")
)

// maintain writes the registration again if it is missing, and renews the Lease. It polls the
// ConfigMap, because a watch could be stuck.
func (reg *registration) maintain(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, reg.g.ttl)
	defer cancel()

	var written int64
	err := reg.g.update(ctx, "register", func(c *contents, data map[string]string) error {
		reg.owner = c.object.UID
		switch e, held := c.entry(reg.replica.Name); {
		case e.Token == reg.token: // the usual case: the registration is still there
			written = e.Revision
			return errUnchanged
		case held && e.Revision > reg.newest:
			// Another process has taken the name since this one last wrote it.
			return &election.NameTakenError{Holder: e.Replica}
		case held && e.Member != reg.replica.Member:
			// The entry is no newer than this process's last write, so a restore of the ConfigMap
			// has brought back an earlier holder. Try again until that has expired.
			return errOlderHolder
		}
		written = reg.addTo(c, data)
		return nil
	})

	// The update succeeds only if it had to write the registration again.
	if err == nil {
		reg.g.log.During(logs.Outage).Warn("registration lapsed; re-registering",
			"replica", reg.replica.Member, "err", errExpired)
	} else if !errors.Is(err, errUnchanged) {
		return err
	}
	reg.newest = max(reg.newest, written)
	return reg.renew(ctx)
}

// Replica implements election.Registration.
func (reg *registration) Replica() election.Replica { return reg.replica }

// Lost implements election.Registration.
func (reg *registration) Lost() <-chan struct{} { return reg.lost }

// Err implements election.Registration.
func (reg *registration) Err() error {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	return reg.err
}

// lose ends the registration, unless it has already ended. It reports whether Close was called
// before.
func (reg *registration) lose(cause error) (closed bool) {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	if reg.err == nil {
		reg.err = cause
		close(reg.lost)
	}
	closed = reg.closed
	reg.closed = reg.closed || errors.Is(cause, election.ErrClosed)
	return closed
}

// Close implements election.Registration.
func (reg *registration) Close(ctx context.Context) error {
	if reg.lose(election.ErrClosed) {
		return nil
	}
	reg.stop()
	<-reg.stopped
	ctx, cancel := context.WithTimeout(ctx, reg.g.ttl)
	defer cancel()
	if err := reg.g.deregister(ctx, reg.replica.Name, func(e entry) bool { return e.Token == reg.token }); err != nil {
		return fmt.Errorf("election: close: lease not revoked and left to expire: %w", err)
	}
	return nil
}

// deregister removes the registration of a name if it matches, and then its Lease.
func (g *group) deregister(ctx context.Context, name string, matches func(entry) bool) error {
	err := g.update(ctx, "deregister", func(c *contents, data map[string]string) error {
		if e, held := c.entry(name); !held || !matches(e) {
			return errUnchanged
		}
		delete(data, entryKey(name))
		return nil
	})
	if errors.Is(err, errUnchanged) {
		return nil
	}
	if err == nil {
		// A leftover Lease is harmless, and a new holder of the name creates a deleted one again.
		_ = send(ctx, g.store.request(http.MethodDelete, leases).Name(g.leaseName(name)), nil)
	}
	return err
}
