//go:build linux

package shards

import (
	"flag"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/transport"
)

var shardCount = flag.Int("shards", 16, "number of groups in TestUpgrade and TestEtcdHang, at least 2")

const (
	// batchSize is the number of groups that TestUpgrade upgrades at the same time.
	batchSize = 3
	// idleWindow is a multiple of the intervals at which replicas of 16 shards poll etcd.
	idleWindow = 20 * time.Second
)

// startShards starts a service of -shards groups with journals, and returns their names.
func startShards(t *testing.T) (c *deployment, groups []string) {
	dataDir := t.TempDir() // before newDeployment, so that it is removed after the replicas have exited
	c = newDeployment(t)
	c.dataDir = dataDir

	for i := range *shardCount {
		groups = append(groups, fmt.Sprintf("bank.s%02d", i+1))
	}
	c.want(0, "", "create "+strings.Join(groups, " "))
	for batch := range slices.Chunk(groups, batchSize) {
		c.startGroups(batch...)
	}

	c.want(0, "", "shards init bank --yes")
	return c, groups
}

// TestEtcdHang suspends etcd until every watch is retrying. Those retries must not keep etcd
// overloaded after it has resumed.
func TestEtcdHang(t *testing.T) {
	c, groups := startShards(t)
	c.awaitWatches(len(groups) * len(replicaNames) * (len(groups) + 1))
	before := c.etcdMetrics()

	c.Etcd.Stop()
	time.Sleep(idleWindow + 5*time.Second)
	c.Etcd.Continue()

	start := time.Now()
	c.awaitInSync(groups...)
	c.readEveryKey(c.Dial("bank"))
	report("etcd_hang_recovery_s", time.Since(start).Seconds())
	report("etcd_hang_reads", c.etcdMetrics()[etcdRanges]-before[etcdRanges])
}

// TestUpgrade measures an idle service of many shards with journals. It then upgrades the service
// under load as docs/operations/upgrades.md describes, and moves slots between the two releases
// while primaries and the mover are killed.
func TestUpgrade(t *testing.T) {
	c, groups := startShards(t)
	report("shards", float64(len(groups)))
	conn := c.measureIdle(groups)
	for _, args := range []string{"groups", "status bank", "shards list bank"} {
		c.measureCommand(args)
	}

	var seeds []string
	for _, group := range groups {
		seeds = append(seeds, c.Read(group).Replicas[0].Addr)
	}
	l := startLoad(t, upgradeLoadPause, conn, c.Dial("bank", transport.WithFanOut()),
		c.Dial("bank", transport.WithSeeds(seeds...)))
	defer l.stop()
	l.takeSlowest() // the clients have connected
	report("pause_undisturbed_ms", milliseconds(l.takeSlowest()))

	first := groups[0]
	second := groups[1]
	c.upgrade(first)
	upgradePause := l.takeSlowest()

	t.Log("slots move from release 1 to release 2, and back")
	var k kills
	slots := min(4096/len(groups), 512) // of the second group
	from := 4096/len(groups) + 1
	move := fmt.Sprintf("shards move bank %%s --slots %d-%d", from, from+slots-2)
	c.runWithKills(&k, fmt.Sprintf(move, first), groups)
	c.runWithKills(&k, fmt.Sprintf(move, second), groups)
	l.takeSlowest() // depends on how soon this test repeats an interrupted move

	t.Log("a group with rows in a new table keeps its slots, because release 1 cannot store them")
	c.want(0, "", "shards move bank "+first+" --key alice")
	_, err := call(conn, methodAnnotate, "alice", "note")
	c.must(err)
	c.want(1, "cannot move between these schemas: table notes", "shards move bank "+second+" --key alice")
	c.want(0, "", "shards list bank")

	t.Log("a primary of release 2 is killed, and a backup of release 1 takes over")
	c.restart("b", second)
	c.want(0, healthyRow("2")+healthyRow("1,2"), "groups")
	c.want(0, "", "handover "+second+" b")
	upgradePause = max(upgradePause, l.takeSlowest())
	c.replicas[second]["b"].KillAndWait()
	k.primaries++
	report("pause_kill_ms", milliseconds(l.takeSlowest()))
	c.start(second, "b", 1)
	c.awaitInSync(second)
	c.want(0, healthyRow("2")+healthyRow("1"), "groups")

	start := time.Now()
	before := c.etcdMetrics()
	for batch := range slices.Chunk(groups[1:], batchSize) {
		c.upgrade(batch...)
	}
	report("upgrade_s", time.Since(start).Seconds())
	report("upgrade_etcd_writes_per_group", (c.etcdMetrics()[etcdWrites]-before[etcdWrites])/float64(len(groups)-1))
	report("pause_upgrade_ms", milliseconds(max(upgradePause, l.takeSlowest())))
	c.wantHealthy("2", groups)
	c.want(0, "", "shards move bank "+second+" --key alice")
	l.stop()

	c.reportMemory("upgraded", groups)
	c.measureForwarding(first)
	l.check(conn, k)
}

// upgradeLoadPause returns how long a caller of TestUpgrade pauses after a call. Slow calls lower
// the load, because all replicas share one machine. If it were saturated, they would miss
// heartbeats and report slow disks, with or without an upgrade.
func upgradeLoadPause(took time.Duration) time.Duration {
	return min(max(20*took, 50*time.Millisecond), time.Second)
}

// wantHealthy checks that all groups are healthy and run the given versions. After a failure it
// logs the status of each degraded group, because the command groups gives no reason.
func (c *deployment) wantHealthy(versions string, groups []string) {
	c.t.Helper()
	defer func() {
		if !c.t.Failed() {
			return
		}
		for _, group := range groups {
			if out, code := c.run("status " + group); code != 0 {
				c.t.Log(out)
			}
		}
	}()

	c.want(0, strings.Repeat(healthyRow(versions), len(groups)), "groups")
}

// healthyRow matches a line of understudyctl groups.
func healthyRow(versions string) string {
	return `bank\S+ +healthy +3/3 [^\n]* ` + versions + ` +\d+\n`
}

// upgrade replaces the replicas of the groups with release 2, taking each step in all groups at
// once.
func (c *deployment) upgrade(groups ...string) {
	c.restart("b", groups...)
	for _, group := range groups {
		c.want(0, "b is .*the primary", "handover "+group+" b --verify-turns 5")
	}
	c.restart("a", groups...)
	c.restart("c", groups...)
}

// restart stops the named replica of each group gracefully, starts release 2 with its journal, and
// waits until the groups are healthy.
func (c *deployment) restart(name string, groups ...string) {
	for _, group := range groups {
		c.must(c.replicas[group][name].Terminate())
	}
	for _, group := range groups {
		p := c.replicas[group][name]
		select {
		case <-p.Done:
		case <-time.After(time.Minute):
			c.t.Fatalf("%s has not stopped", p.Name)
		}
		if p.Err != nil {
			c.t.Fatal(p.ExitError())
		}
		c.start(group, name, 2)
	}
	c.awaitInSync(groups...)
}

// readEveryKey makes conn call every shard.
func (c *deployment) readEveryKey(conn *grpc.ClientConn) {
	for key := range keyCount {
		_, err := call(conn, methodGet, keyName(key), "")
		c.must(err)
	}
}

// measureIdle reports the costs of the replicas, of etcd and of one client that has called every
// shard and is now idle. The client runs in this process, and measureIdle returns it.
func (c *deployment) measureIdle(groups []string) *grpc.ClientConn {
	collect := command{CollectGarbage: true}
	c.awaitWatches(len(groups) * len(replicaNames) * (len(groups) + 1)) // of the shard map and its groups
	withoutClient := readUsage(collect)
	replicaWatches := c.countWatches()
	conn := c.Dial("bank")
	c.readEveryKey(conn)
	report("client_etcd_watches", c.countWatches()-replicaWatches) // meanwhile the groups become steady
	client := readUsage(collect)
	report("client_connections", float64(client.Sockets-withoutClient.Sockets))
	report("client_goroutines", float64(client.Goroutines-withoutClient.Goroutines))
	report("client_heap_and_stacks_mib",
		(float64(client.Heap+client.Stacks)-float64(withoutClient.Heap+withoutClient.Stacks))/mib)

	start := time.Now()
	etcdBefore := c.etcdMetrics()
	replicasBefore := c.usageOf(command{}, groups...)
	clientCPU := cpuTime()
	time.Sleep(idleWindow)
	clientCPU = cpuTime() - clientCPU
	seconds := time.Since(start).Seconds()
	etcd := c.etcdMetrics()
	var replicaCPU time.Duration
	for i, u := range c.usageOf(command{}, groups...) {
		replicaCPU += u.CPU - replicasBefore[i].CPU
	}
	rate := func(metric string) float64 { return (etcd[metric] - etcdBefore[metric]) / seconds }
	report("client_idle_millicores", milliseconds(clientCPU)/idleWindow.Seconds())
	report("replica_idle_millicores", milliseconds(replicaCPU)/seconds/float64(len(replicasBefore)))
	c.reportMemory("idle", groups)
	report("etcd_leases", etcd[etcdLeasesGranted]-etcd[etcdLeasesRevoked])
	report("etcd_replica_watches", replicaWatches)
	report("etcd_idle_writes_per_s", rate(etcdWrites))
	report("etcd_idle_reads_per_s", rate(etcdRanges)+rate(etcdTxns))
	report("etcd_idle_renewals_per_s", rate(etcdRenewals))
	report("etcd_idle_millicores", 1000*rate(etcdCPU))
	report("etcd_resident_mib", etcd[etcdResident]/mib)
	return conn
}

// awaitWatches waits until etcd has at least n watches.
func (c *deployment) awaitWatches(n int) {
	c.must(process.Poll(c.t.Context(), time.Minute, func() error {
		if got := c.etcdMetrics()[etcdWatches]; got < float64(n) {
			return fmt.Errorf("etcd has %v watches, want at least %d", got, n)
		}
		return nil
	}))
}

// countWatches returns the median of several samples, because each watch is replaced periodically.
func (c *deployment) countWatches() float64 {
	var samples []float64
	for range 7 {
		samples = append(samples, c.etcdMetrics()[etcdWatches])
		time.Sleep(300 * time.Millisecond)
	}
	return median(samples)
}

// reportMemory reports the largest usage of any replica.
func (c *deployment) reportMemory(phase string, groups []string) {
	var most usage
	for _, u := range c.usageOf(command{}, groups...) {
		most.Resident = max(most.Resident, u.Resident)
		most.Private = max(most.Private, u.Private)
		most.Sockets = max(most.Sockets, u.Sockets)
		most.Goroutines = max(most.Goroutines, u.Goroutines)
	}
	report("replica_"+phase+"_resident_mib", float64(most.Resident)/mib)
	report("replica_"+phase+"_private_mib", float64(most.Private)/mib)
	report("replica_"+phase+"_sockets", float64(most.Sockets))
	report("replica_"+phase+"_goroutines", float64(most.Goroutines))
}

// measureForwarding reports what a replica gains by forwarding a stock client's calls to every
// shard.
func (c *deployment) measureForwarding(group string) {
	r := c.Read(group).Replicas[0]
	p := c.replicas[group][r.Name]
	before, err := p.Call(c.t.Context(), command{CollectGarbage: true})
	c.must(err)
	conn, err := grpc.NewClient(r.Addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	c.must(err)
	defer conn.Close()
	c.readEveryKey(conn)
	after, err := p.Call(c.t.Context(), command{CollectGarbage: true})
	c.must(err)
	report("forwarding_connections", float64(after.Sockets-before.Sockets))
	report("forwarding_heap_and_stacks_mib", (float64(after.Heap+after.Stacks)-float64(before.Heap+before.Stacks))/mib)
}

// measureCommand reports the median duration of an understudyctl command.
func (c *deployment) measureCommand(args string) {
	var took []time.Duration
	for range 3 {
		start := time.Now()
		c.want(0, "", args)
		took = append(took, time.Since(start))
	}
	name := strings.ReplaceAll(strings.TrimSuffix(args, " bank"), " ", "_")
	report("command_"+name+"_ms", milliseconds(median(took)))
}

const kvLabels = `grpc_service="etcdserverpb.KV",grpc_type="unary"}`

const (
	etcdWrites        = "etcd_server_proposals_committed_total"
	etcdRanges        = `grpc_server_started_total{grpc_method="Range",` + kvLabels
	etcdTxns          = `grpc_server_started_total{grpc_method="Txn",` + kvLabels
	etcdWatches       = "etcd_debugging_mvcc_watcher_total"
	etcdLeasesGranted = "etcd_debugging_lease_granted_total"
	etcdLeasesRevoked = "etcd_debugging_lease_revoked_total"
	etcdRenewals      = "etcd_debugging_lease_renewed_total"
	etcdCPU           = "process_cpu_seconds_total"
	etcdResident      = "process_resident_memory_bytes"
)

// etcdMetrics returns the metrics above by name. It fails the test if etcd lacks one.
func (c *deployment) etcdMetrics() map[string]float64 {
	resp, err := http.Get("http://" + c.Etcd.Addr() + "/metrics")
	c.must(err)
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	c.must(err)
	metrics := map[string]float64{}
	for _, name := range []string{etcdWrites, etcdRanges, etcdTxns, etcdWatches, etcdLeasesGranted, etcdLeasesRevoked,
		etcdRenewals, etcdCPU, etcdResident} {
		_, rest, _ := strings.Cut(string(text), "\n"+name+" ")
		value, _, _ := strings.Cut(rest, "\n")
		if metrics[name], err = strconv.ParseFloat(value, 64); err != nil {
			c.t.Fatalf("etcd's metric %s: %v", name, err)
		}
	}
	return metrics
}
