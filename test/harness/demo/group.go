package demo

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/replica"
)

// group is the set of supervised replicas of one service.
type group []*member

// view holds the status of each replica in a group, polled concurrently.
type view []replicaView

type replicaView struct {
	name   string
	up     bool // whether the replica responded; if not, status is zero
	status Status
}

// queryTimeout bounds a status query. A replica that exceeds it is shown as down.
const queryTimeout = 500 * time.Millisecond

// view polls the status of all replicas.
func (g group) view(ctx context.Context) view {
	v := make(view, len(g))
	g.each(ctx, doStatus, queryTimeout, func(i int, e event, err error) {
		v[i] = replicaView{name: g[i].name, up: err == nil && e.Status != nil}
		if v[i].up {
			v[i].status = *e.Status
		}
	})
	return v
}

// dumps fetches each replica's service state. It returns one error per replica that fails to reply.
func (g group) dumps(ctx context.Context) (map[string]json.RawMessage, []error) {
	dumps := make([]json.RawMessage, len(g))
	errs := make([]error, len(g))
	g.each(ctx, doDump, 5*time.Second, func(i int, e event, err error) {
		dumps[i] = e.Dump
		errs[i] = err
	})
	states := map[string]json.RawMessage{}
	for i, m := range g {
		if errs[i] == nil {
			states[m.name] = dumps[i]
		}
	}
	return states, slices.DeleteFunc(errs, func(err error) bool { return err == nil })
}

// each sends a command to all replicas concurrently and passes each result to the callback.
func (g group) each(ctx context.Context, do string, timeout time.Duration, then func(i int, e event, err error)) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var wg sync.WaitGroup
	for i, m := range g {
		wg.Go(func() {
			e, err := m.call(ctx, command{Do: do})
			then(i, e, err)
		})
	}
	wg.Wait()
}

// primary returns the primary with the highest epoch. A deposed primary may still report that role.
func (v view) primary() (replicaView, bool) {
	var primary replicaView
	for _, r := range v {
		if r.up && r.status.Role == replica.RolePrimary && (!primary.up || r.status.Epoch > primary.status.Epoch) {
			primary = r
		}
	}
	return primary, primary.up
}

// checkInSync returns nil if there is a primary and all other replicas are its in-sync backups,
// which makes it safe to kill any one of them.
func (v view) checkInSync() error {
	primary, ok := v.primary()
	if !ok {
		return fmt.Errorf("no primary")
	}
	if reason := primary.status.NotReadyReason; reason != "" { // it may still be taking over
		return fmt.Errorf("%s is not ready: %s", primary.name, reason)
	}
	for _, r := range v {
		switch {
		case !r.up:
			return fmt.Errorf("%s is down", r.name)
		case r.name == primary.name:
		case r.status.Role != replica.RoleBackup || r.status.Epoch != primary.status.Epoch:
			return fmt.Errorf("%s is %s in epoch %d, %s is primary in epoch %d", r.name, r.status.Role, r.status.Epoch,
				primary.name, primary.status.Epoch)
		case !slices.Contains(primary.status.InSync, r.name):
			return fmt.Errorf("%s is not in-sync", r.name)
		case r.status.NotReadyReason != "": // the store lists a joiner before the primary counts it
			return fmt.Errorf("%s is not ready: %s", r.name, r.status.NotReadyReason)
		}
	}
	return nil
}

// checkConverged returns nil if all replicas are in-sync and have executed the same entries.
func (v view) checkConverged() error {
	if err := v.checkInSync(); err != nil {
		return err
	}
	for _, r := range v[1:] {
		if r.status.Executed != v[0].status.Executed {
			return fmt.Errorf("%s has executed up to %d, %s to %d", v[0].name, v[0].status.Executed, r.name,
				r.status.Executed)
		}
	}
	return nil
}

// await polls the replicas until accept returns nil. If ctx is done first, it returns accept's last
// error.
func (g group) await(ctx context.Context, accept func(view) error) (view, error) {
	for {
		v := g.view(ctx)
		err := accept(v)
		if err == nil {
			return v, nil
		}
		select {
		case <-ctx.Done():
			return v, err
		case <-time.After(50 * time.Millisecond):
		}
	}
}

// String formats the primary, the epoch and the in-sync set for a progress line.
func (v view) String() string {
	primary, ok := v.primary()
	if !ok {
		var roles []string
		for _, r := range v {
			role := string(r.status.Role)
			if !r.up {
				role = "down"
			}
			roles = append(roles, r.name+" "+role)
		}
		return "no primary (" + strings.Join(roles, ", ") + ")"
	}
	return fmt.Sprintf("primary %s   epoch %-4d in-sync %s", primary.name, primary.status.Epoch,
		strings.Join(slices.Sorted(slices.Values(primary.status.InSync)), " "))
}
