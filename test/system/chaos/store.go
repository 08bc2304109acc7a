//go:build linux

package chaos

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// These faults simulate operator errors on the whole etcd cluster: deleted keys, wiped data and
// restored backups. The latest data is saved first, and restored when the phase heals.

const keys = "/understudy/"

func (w *world) data(host string) string { return filepath.Join(w.dir, host+".data") }

// copyData copies every etcd node's data. The nodes must be killed or suspended, which makes the
// copy crash-consistent.
func (w *world) copyData(from, to func(host string) string) error {
	for _, n := range w.etcds {
		if err := os.RemoveAll(to(n.host)); err != nil {
			return err
		}
		if err := os.CopyFS(to(n.host), os.DirFS(from(n.host))); err != nil {
			return err
		}
	}
	return nil
}

// backupPath returns a function that maps a host to its directory in the named backup.
func (w *world) backupPath(name string) func(host string) string {
	return func(host string) string { return filepath.Join(w.dir, name, host) }
}

// save briefly suspends all etcd nodes and backs up their data.
func (w *world) save(name string) error {
	defer func() {
		for _, n := range w.etcds {
			_ = n.resume() // fails only if the process has exited, which is detected elsewhere
		}
	}()
	for _, n := range w.etcds {
		if err := n.stop(); err != nil {
			return err
		}
	}
	return w.copyData(w.data, w.backupPath(name))
}

const (
	newest  = "newest"  // backup taken just before the fault
	earlier = "earlier" // backup taken in an earlier phase
)

// isEtcdHealthy reports whether all etcd nodes are running with current data.
func (w *world) isEtcdHealthy() bool {
	return !w.etcdStale && !slices.ContainsFunc(w.etcds, func(n *node) bool { return !n.isRunning() })
}

// recordEtcdFailure sets p.etcdFailedAt if the fault injected at the given time has left etcd with
// stale data or without a quorum.
func (p *phase) recordEtcdFailure(at time.Duration) {
	hasFailed := p.w.etcdStale || !p.hasEtcdQuorum()
	if hasFailed && p.etcdFailedAt == 0 {
		p.etcdFailedAt = at
	}
}

// hasEtcdQuorum reports whether a running etcd node can exchange messages with a majority.
func (p *phase) hasEtcdQuorum() bool {
	return slices.ContainsFunc(p.w.etcds, func(leader *node) bool {
		votes := 0
		for _, n := range p.w.etcds {
			isCutOff := slices.Contains(p.dropped, pair{leader.host, n.host}) ||
				slices.Contains(p.dropped, pair{n.host, leader.host})
			if n.isRunning() && !isCutOff {
				votes++
			}
		}
		return leader.isRunning() && votes > len(p.w.etcds)/2
	})
}

// replaceData restarts etcd from the named backup, or empty if the name is "", until the phase
// heals.
func (p *phase) replaceData(copied string) error {
	w := p.w
	for _, n := range w.etcds {
		n.kill()
	}
	if err := w.copyData(w.data, w.backupPath(newest)); err != nil {
		return err
	}
	w.etcdStale = true
	for _, g := range w.groups {
		if primary, err := g.primary(); err == nil {
			g.beforeRestore = primary.lastStatus()
		}
	}
	for _, n := range w.etcds {
		if err := os.RemoveAll(w.data(n.host)); err != nil {
			return err
		}
	}
	if copied != "" {
		if err := w.copyData(w.backupPath(copied), w.data); err != nil {
			return err
		}
	}
	for _, n := range w.etcds {
		if err := n.launch(); err != nil {
			return err
		}
	}
	p.hold = max(p.hold, primaryLease+time.Duration(1000+p.rng.IntN(3000))*time.Millisecond)
	return nil
}

func emptyEtcd(_ context.Context, p *phase) (string, error) {
	if !p.w.isEtcdHealthy() {
		return "", nil
	}
	return "all data wiped", p.replaceData("")
}

func restoreEtcd(_ context.Context, p *phase) (string, error) {
	if !p.w.isEtcdHealthy() || p.w.savedIn == 0 || p.w.savedIn == p.w.phases {
		return "", nil
	}
	return fmt.Sprintf("from a backup taken %d phases ago", p.w.phases-p.w.savedIn), p.replaceData(earlier)
}

// deleteKeys deletes some or all keys of every group, or a field of its record. It does nothing if
// a group changes during the backup, because the backup would then be stale.
func deleteKeys(ctx context.Context, p *phase) (string, error) {
	w := p.w
	if !w.isEtcdHealthy() {
		return "", nil
	}
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	which := []string{"", "", "record", "group", "primary", "inSync", "replicas/"}[p.rng.IntN(7)]
	var unchanged []clientv3.Cmp
	var deletions []clientv3.Op
	for _, g := range w.groups {
		key := keys + g.name + "/record"
		got, err := w.etcd.Get(ctx, key)
		if err != nil || len(got.Kvs) != 1 {
			return "", nil // etcd may be partitioned
		}
		unchanged = append(unchanged, clientv3.Compare(clientv3.ModRevision(key), "=", got.Kvs[0].ModRevision))
		var fields map[string]json.RawMessage
		if err := json.Unmarshal(got.Kvs[0].Value, &fields); err != nil {
			return "", err
		}
		deletion := clientv3.OpDelete(keys+g.name+"/"+which, clientv3.WithPrefix())
		if _, isField := fields[which]; isField {
			delete(fields, which)
			rest, _ := json.Marshal(fields) // they were just decoded
			deletion = clientv3.OpPut(key, string(rest))
		}
		deletions = append(deletions, deletion)
	}
	if err := w.save(newest); err != nil {
		return "", err
	}
	done, err := w.etcd.Txn(ctx).If(unchanged...).Then(deletions...).Commit()
	if err == nil && !done.Succeeded {
		return "", nil
	}
	// Deleted registrations come back automatically while the group keeps running. Restoring the
	// backup in that case would be an additional, unintended fault.
	w.etcdStale = which != "replicas/" // even if the outcome is unknown
	p.hold = max(p.hold, primaryLease+time.Duration(500+p.rng.IntN(2500))*time.Millisecond)
	return keys + "*/" + which, nil
}

// restoreLatest kills etcd and restores the data from before the fault; the caller restarts it. It
// returns the highest revision that a process may have seen.
func (w *world) restoreLatest(ctx context.Context) (seen int64, err error) {
	ctx, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
	defer cancel()
	if got, err := w.etcd.Get(ctx, keys); err == nil {
		seen = got.Header.Revision
	}
	for _, n := range w.etcds {
		if n.process != nil {
			n.kill()
		}
	}
	w.etcdStale = false
	return seen, w.copyData(w.backupPath(newest), w.data)
}

// killOutdatedReplicas follows the runbook for a second rollback, while etcd is down. A group that
// had not changed since the backup can use the restored copy, and restoreLatest then discards its
// elections and evictions. The runbook stops every replica that has missed those, because nothing
// else keeps it from being elected.
func (p *phase) killOutdatedReplicas(g *group) {
	primary, err := g.primary()
	if err != nil || primary.diskFaulty {
		return
	}
	latest := primary.lastStatus()
	if latest.Epoch == g.beforeRestore.Epoch && slices.Equal(latest.InSync, g.beforeRestore.InSync) {
		return
	}
	p.repair = repairDelay
	for _, n := range g.replicas {
		if slices.Contains(n.lastStatus().InSync, n.host) && !slices.Contains(latest.InSync, n.host) {
			p.log("%s is killed, because it has missed a change in the restored etcd", n.host)
			n.kill()
			p.markReplicaImpaired(n.host)
		}
	}
}

// bumpRevision raises etcd's revision above seen, as an operator must after a restore.
func (w *world) bumpRevision(ctx context.Context, seen int64) error {
	ctx, cancel := context.WithTimeout(ctx, recoveryTimeout)
	defer cancel()
	for {
		put, err := w.etcd.Put(ctx, "/restored", "")
		if err != nil {
			return fmt.Errorf("advance etcd's revision beyond %d: %w", seen, err)
		}
		if put.Header.Revision > seen {
			return nil
		}
	}
}

// stopEtcdAndKill suspends one etcd node and kills the primary. The election must not wait for that
// node.
func stopEtcdAndKill(ctx context.Context, p *phase) (string, error) {
	if !p.w.isEtcdHealthy() {
		return "", nil
	}
	etcd, err := p.loseEtcd(p.etcdNode(), false)
	if err != nil || etcd == "" {
		return "", err
	}
	killed, err := p.killReplica(ctx, p.primary(), nil)
	return strings.Trim(etcd+", "+killed, ", "), err
}
