//go:build kubernetes

package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/election/kubernetes"
	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/server/client"
)

const twoShards = `shards=["", "s1"]`

// TestDryRun also checks the pods against the restricted Pod Security Standard.
func TestDryRun(t *testing.T) {
	c := newCluster(t)
	var most []string
	for i := range 64 {
		most = append(most, fmt.Sprintf(`"s%d"`, i))
	}
	for _, values := range [][]string{
		nil,
		{"shards=[" + strings.Join(most, ",") + "]"},
		{twoShards, `job.args=["shards", "balance", "greeter"]`, `journal.storageClassName="fast"`, `args=["-v"]`,
			`env=[{"name": "A", "value": "1"}]`, `nodeSelector={"disk": "ssd"}`, `tolerations=[{"operator": "Exists"}]`,
			`imagePullSecrets=[{"name": "registry"}]`, `operators=[{"kind": "Group", "name": "sre"}]`,
			`clients=[{"kind": "ServiceAccount", "name": "shop", "namespace": "web"}]`},
		{`backup={"schedule": "0 * * * *", "claimName": "backups"}`, `job={"args": ["groups"], "mountBackups": true}`,
			`networkPolicy={"enabled": true, "monitoring": [{"namespaceSelector": {}}]}`},
		{`etcd={"endpoints": ["a:2379", "b:2379"], "secretName": "etcd"}`, `job.args=["groups"]`,
			"journal.enabled=false"},
		archiveValues,
		mirrorValues,
	} {
		file := filepath.Join(c.dir, "rendered.yaml")
		render := []string{"helm", "template", "--dry-run=server"} // the hook needs access to the server
		c.check(os.WriteFile(file, []byte(c.run(append(render, release(values)...)...)), 0o600))
		out := c.run("kubectl", "create", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "-f", file)
		t.Logf("%d objects passed", strings.Count(out, "\n"))
	}
	for _, invalid := range []string{
		`shards=["S.1"]`,
		`shards=["s1", "s1"]`,
		`archive.url="/archive"`,
		`archive.retention="7d"`,
		`archive.recipient="age1a"`,
		`archive.url="s3://acme",journal.enabled=false`,
		`mirror={"secretName": "sql", "image": "greeter:0"}`,
		`backup.schedule="0 * * * *"`,
		fmt.Sprintf(`service=%q`, strings.Repeat("x", 53)),
	} {
		args := release([]string{invalid})
		if _, err := c.try(c.admin, append([]string{"helm", "template"}, args...)...); err == nil {
			t.Errorf("the chart accepted %s", invalid)
		}
	}
}

func TestPermissions(t *testing.T) {
	c := newCluster(t)
	c.install(twoShards)
	configMaps := "/api/v1/namespaces/" + c.namespace + "/configmaps"
	leases := "/apis/coordination.k8s.io/v1/namespaces/" + c.namespace + "/leases"
	for account, denied := range map[string][]string{
		"greeter-client": {"PUT " + configMaps + "/understudy-greeter", "GET " + configMaps, "GET " + leases + "/a"},
		"greeter-s1-replica": {"PUT " + configMaps + "/understudy-greeter", "GET " + configMaps,
			"PATCH " + leases + "/understudy-greeter.greeter-0"},
		"greeter-operator": {"PUT " + configMaps + "/understudy-bank"},
	} {
		token := c.token(account)
		for _, request := range append(denied, "POST "+configMaps, "DELETE "+configMaps+"/understudy-greeter.s1",
			"GET "+configMaps+"/other", "PATCH "+leases+"/other", "GET /api/v1/namespaces/"+c.namespace+"/secrets") {
			method, path, _ := strings.Cut(request, " ")
			if _, _, err := api.Do(token, method, path, "{}"); err == nil || !strings.Contains(err.Error(), "403") {
				t.Errorf("%s: %s: %v, want 403", account, request, err)
			}
		}
	}

	// Without the FlowSchema, the replicas would share a queue with all other service accounts.
	want := c.run("kubectl", "get", "prioritylevelconfiguration", "understudy."+c.namespace+"."+service,
		"-o", "jsonpath={.metadata.uid}")
	token := c.token("greeter-s1-replica")
	c.poll(func() error {
		_, header, _ := api.Do(token, http.MethodGet, configMaps+"/understudy-greeter.s1", "")
		if got := header.Get("X-Kubernetes-PF-PriorityLevel-UID"); got != want {
			return fmt.Errorf("a replica's request has priority level %q, want the chart's, %q", got, want)
		}
		return nil
	})
}

// A load increments several counters and checks each reply.
type load struct {
	c       *cluster
	calls   [8]atomic.Int64
	slowest atomic.Int64 // nanoseconds, since the last step
	paused  sync.RWMutex // each call holds a read lock
}

// configureClient gives this process and its children the environment of a client.
func (c *cluster) configureClient() {
	c.t.Setenv("KUBECONFIG", c.kubeconfig("greeter-client"))
	c.t.Setenv("UNDERSTUDY_KUBERNETES", c.namespace)
	c.t.Setenv("UNDERSTUDY_TLS", c.secretDir(service+"-tls"))
}

func (c *cluster) startLoad() *load {
	c.configureClient()
	conn, err := client.Dial(service, client.WithKubernetes(kubernetes.Connect))
	c.check(err)
	l := &load{c: c}
	greeter := helloworld.NewGreeterClient(conn)
	var callers sync.WaitGroup
	for i := range l.calls {
		callers.Go(func() {
			for range time.Tick(50 * time.Millisecond) {
				l.paused.RLock()
				ctx, cancel := context.WithTimeout(c.t.Context(), timeout)
				name := fmt.Sprint("caller", i)
				start := time.Now()
				reply, err := greeter.SayHello(ctx, &helloworld.HelloRequest{Name: name})
				cancel()
				l.paused.RUnlock()
				if c.t.Context().Err() != nil {
					return
				}
				l.slowest.Store(max(l.slowest.Load(), int64(time.Since(start))))
				if want := fmt.Sprintf("Hello %s, greeting %d", name, l.calls[i].Add(1)); reply.GetMessage() != want {
					c.t.Errorf("SayHello = %q, %v; want %q", reply.GetMessage(), err, want)
					return
				}
			}
		})
	}
	c.t.Cleanup(func() { callers.Wait(); conn.Close() })
	return l
}

// await waits until each caller has completed n more calls.
func (l *load) await(n int64, step string) {
	l.c.t.Helper()
	var before [len(l.calls)]int64
	for i := range before {
		before[i] = l.calls[i].Load()
	}
	l.c.poll(func() error {
		if l.c.t.Failed() {
			l.c.t.FailNow()
		}
		for i := range before {
			if l.calls[i].Load() < before[i]+n {
				return fmt.Errorf("%s: caller %d makes no progress", step, i)
			}
		}
		return nil
	})
	l.c.t.Logf("%s: no failed call; slowest %v", step, time.Duration(l.slowest.Swap(0)).Round(time.Millisecond))
}

// understudyctl returns a function that runs understudyctl in the environment of the release's Job.
func (c *cluster) understudyctl() func(args ...string) string {
	job := c.job()
	job = job[:slices.Index(job, "understudyctl")+1]
	return func(args ...string) (out string) {
		c.t.Helper()
		c.poll(func() (err error) { // like the Job, retry while the group is degraded
			if out, err = c.try(c.admin, slices.Concat(job, args)...); err != nil {
				time.Sleep(500 * time.Millisecond)
			}
			return err
		})
		return out
	}
}

func TestFailover(t *testing.T) {
	c := newCluster(t)
	c.install(`job.args=["groups"]`)
	all := []string{"greeter-0", "greeter-1", "greeter-2"}
	c.start(all...)
	ctl := c.understudyctl()
	l := c.startLoad()
	primary := func() string {
		var status struct{ Primary string }
		c.check(json.Unmarshal([]byte(ctl("status", service, "-o", "json")), &status))
		return status.Primary
	}
	l.await(10, "start")
	if out := c.run("greeter", "hello", "Ada"); out != "Hello Ada, greeting 1\n" {
		t.Errorf("greeter hello printed %q", out)
	}
	if out := c.run(c.job()...); !strings.Contains(out, "3/3") {
		t.Errorf("the Job printed %q, want a group with three replicas", out)
	}

	name := primary()
	c.pods[name].KillAndWait()
	l.await(10, "primary killed")
	c.start(name)

	name = primary()
	c.check(c.pods[name].Terminate())
	<-c.pods[name].Done
	c.check(c.pods[name].Err)
	l.await(10, "primary terminated")
	c.start(name)

	ctl("handover", service)
	l.await(10, "handover")

	// Each outage lasts 5 s or more, longer than a registration's TTL and the primary's lease.
	c.check(api.Process.Stop())
	l.await(100, "API server frozen")
	c.check(api.Process.Continue())
	api.Process.KillAndWait()
	l.await(100, "API server killed")
	c.check(api.Restart())
	l.await(10, "API server restarted")

	name = primary()
	c.pods[name].KillAndWait()
	l.await(10, "primary killed after the restart")
	c.start(name)

	record := func() string {
		out := c.run("kubectl", "get", "configmap", "understudy-"+service,
			"-o", "jsonpath={.metadata.uid} {.data.record}")
		group, _, _ := strings.Cut(out, `"inSync"`) // the fields are sorted
		return group
	}
	before := record()
	c.install(twoShards)
	c.run("helm", "rollback", service, "1")
	l.await(10, "helm upgrade and rollback")
	if c.hooks != 1 {
		t.Errorf("the hook that creates groups ran %d times, want once", c.hooks)
	}
	if after := record(); after != before {
		t.Errorf("helm changed the record from %s to %s", before, after)
	}

	// The new pods have new addresses, so they must wait for the old registrations to expire.
	// Calls fail fast while a group is down, so the callers pause. Their counts must survive.
	func() {
		l.paused.Lock()
		defer l.paused.Unlock()
		for _, name := range all {
			c.pods[name].Kill()
		}
		for _, name := range all {
			<-c.pods[name].Done
		}
		c.start(all...)
	}()
	l.await(10, "all pods replaced")

	primary()
	c.run("kubectl", "delete", "configmap", "understudy-"+service)
	ctl("reattach", service)
	name = primary()
	c.pods[name].KillAndWait()
	l.await(10, "record deleted and re-attached, primary killed")

	account := func() string {
		return c.run("kubectl", "get", "sa", "greeter-client", "-o", "jsonpath={.metadata.uid}")
	}
	before, uid := record(), account()
	c.run("helm", "uninstall", service)
	c.install()
	if record() != before || account() != uid {
		t.Error("a reinstallation changed the record, or the account of the clients' tokens")
	}
}

// TestRollout replaces each pod as a StatefulSet does, and then changes the chart's values.
func TestRollout(t *testing.T) {
	c := newCluster(t)
	const job = `job.args=["groups"]`
	c.install(job)
	c.start("greeter-0", "greeter-1", "greeter-2")
	l := c.startLoad()
	l.await(10, "start")
	terminate := func(name string) {
		c.check(c.pods[name].Terminate())
		<-c.pods[name].Done
		c.check(c.pods[name].Err)
	}
	for _, name := range []string{"greeter-2", "greeter-1", "greeter-0"} {
		terminate(name)
		c.start(name)
	}
	l.await(10, "rollout")

	c.install(job, "replicas=2")
	terminate("greeter-2")
	c.runJob(c.findJob("forget"))
	c.understudyctl()("status", service) // fails while the group is degraded
	l.await(10, "scaled down")

	resized := []string{"replicas=2", `journal.size="20Gi"`}
	if out := c.install(resized...); !strings.Contains(out, "patch pvc journal-greeter-1") {
		t.Errorf("helm printed no commands to resize the volumes:\n%s", out)
	}
	c.run("kubectl", "delete", "statefulset", service) // no controller would complete --cascade=orphan
	c.install(resized...)
	if out := c.run("kubectl", "get", "statefulset", service, "-o", "json"); !strings.Contains(out, "20Gi") {
		t.Errorf("the new StatefulSet lacks the new size:\n%s", out)
	}
}

// TestRendering checks what the API server cannot: it lacks the Prometheus Operator's types.
func TestRendering(t *testing.T) {
	c := newCluster(t)
	values := filepath.Join(c.dir, "values.yaml")
	c.check(os.WriteFile(values, []byte("job: {args: [scan, 10000000, 0.5]}\nmonitoring: {podMonitor: true}"), 0o600))
	out := c.run(slices.Concat([]string{"helm", "template"}, release(nil),
		[]string{"-f", values, "--set-file", "monitoring.rules=../../docs/monitoring/alerts.yaml"})...)
	for _, want := range []string{`["scan","10000000","0.5"]`, "kind: PodMonitor", `"alert":"UnderstudyNoPrimary"`} {
		if !strings.Contains(out, want) {
			t.Errorf("the manifests lack %s", want)
		}
	}
	if strings.Contains(out, service+"-create") {
		t.Error("helm template would create a group, although it cannot see the journals")
	}
}

var archiveValues = []string{`archive.url="s3://acme/prod"`, `archive.retention="168h"`,
	`archive.recipients=["age1a", "age1b"]`, `archive.endpoint="https://s3.example.com"`, `archive.region="eu"`,
	`archive.secretName="bucket"`, `archive.serviceAccountAnnotations={"role": "uploader"}`}

func TestArchiveSettingsReachTheReplicas(t *testing.T) {
	out := newCluster(t).run(append([]string{"helm", "template"}, release(archiveValues)...)...)
	for _, want := range []string{
		`UNDERSTUDY_ARCHIVE, value: "s3://acme/prod"`,
		`UNDERSTUDY_ARCHIVE_RETENTION, value: "168h"`,
		`UNDERSTUDY_ARCHIVE_RECIPIENT, value: "age1a,age1b"`,
		`AWS_ENDPOINT_URL_S3, value: "https://s3.example.com"`,
		`AWS_REGION, value: "eu"`,
		`secretRef: {name: "bucket", optional: true}`,
		`annotations: {"role":"uploader"}`,
	} {
		if !strings.Contains(out, want) {
			t.Errorf("the manifests lack %s", want)
		}
	}
}

func TestQuorumCommitReachesTheReplicas(t *testing.T) {
	c := newCluster(t)
	render := func(values ...string) []string { return append([]string{"helm", "template"}, release(values)...) }
	const setting = `UNDERSTUDY_QUORUM_COMMIT, value: "true"`

	if strings.Contains(c.run(render()...), setting) {
		t.Error("quorum commit is on by default")
	}
	if !strings.Contains(c.run(render("quorumCommit=true")...), setting) {
		t.Errorf("the manifests lack %s", setting)
	}
	if _, err := c.try(c.admin, render("quorumCommit=true", "journal.enabled=false")...); err == nil {
		t.Error("the chart accepted quorum commit without journals")
	}
}

var mirrorValues = append([]string{twoShards, `networkPolicy.enabled=true`, `mirror.secretName="sql"`,
	`mirror.image="greeter:0"`, `mirror.identitySecretName="age"`, `mirror.accept={"greeter.s1": "4f1c"}`,
}, archiveValues...)

func TestEachShardGetsAMirror(t *testing.T) {
	render := []string{"helm", "template", "--show-only", "templates/mirror.yaml"}
	out := newCluster(t).run(append(render, release(mirrorValues)...)...)
	for text, want := range map[string]int{
		"kind: Deployment":   2,
		`image: "greeter:0"`: 2,

		`UNDERSTUDY_ARCHIVE, value: "s3://acme/prod"`: 2,
		`UNDERSTUDY_MIRROR_ACCEPT, value: "4f1c"`:     1,
		`UNDERSTUDY_ARCHIVE_IDENTITY`:                 2,

		// A mirror refuses the settings of a replica.
		"_KUBERNETES": 0, "_JOURNAL": 0, "_RETENTION": 0, "_RECIPIENT": 0,
	} {
		if got := strings.Count(out, text); got != want {
			t.Errorf("the manifests have %s %d times, want %d", text, got, want)
		}
	}
}

func TestShards(t *testing.T) {
	c := newCluster(t)
	c.install("replicas=2")
	c.start("greeter-0", "greeter-1")
	l := c.startLoad()
	l.await(10, "unsharded")

	template := func() string { return c.run("kubectl", "get", "sts", service, "-o", "jsonpath={.spec.template}") }
	before := template()
	c.install("replicas=2", twoShards, `job.args=["create", "greeter.s1"]`)
	if template() != before {
		t.Error("adding a shard would restart the pods of another")
	}
	c.launch("greeter-s1-0", "greeter-s1-1")
	c.run(c.job()...)
	c.awaitReady("greeter-s1-0", "greeter-s1-1")
	c.understudyctl()("shards", "init", service, "--yes")
	c.install("replicas=2", twoShards, `job.args=["shards", "balance", "greeter", "greeter.s1"]`)
	if out := c.run(c.job()...); strings.Count(out, " 2048 ") != 2 {
		t.Errorf("shards balance printed %q, want two groups with 2048 slots", out)
	}
	l.await(10, "balanced")
	backups := t.TempDir()
	for range 2 {
		c.understudyctl()("backup", service, backups, "--keep", "1")
	}
	if files, _ := filepath.Glob(backups + "/*/*.snap"); len(files) != 2 {
		t.Errorf("the backups are %q, want one of each shard", files)
	}

	c.pods["greeter-s1-0"].KillAndWait()
	l.await(10, "a pod of the new shard killed")
	c.start("greeter-s1-0")

	// The map stays in the first group's ConfigMap, which the roles must still cover.
	c.understudyctl()("shards", "drain", service, service)
	l.await(10, "first group drained")
	c.install("replicas=2", `shards=["s1"]`)
	c.pods["greeter-0"].KillAndWait()
	c.pods["greeter-1"].KillAndWait()
	l.await(10, "first group removed")
	if out := c.run("greeter", "hello", "Ada"); out != "Hello Ada, greeting 1\n" {
		t.Errorf("a new client printed %q", out)
	}
}

// TestRestore restores a scheduled backup after the record and the volumes were lost.
func TestRestore(t *testing.T) {
	c := newCluster(t)
	values := []string{"replicas=1", `backup={"schedule": "0 * * * *", "claimName": "backups"}`}
	c.install(values...)
	c.start("greeter-0")
	c.configureClient()
	c.run("greeter", "hello", "Ada")
	file := filepath.Base(strings.TrimSpace(c.runJob("cronjob/greeter-backup")))
	c.pods["greeter-0"].KillAndWait()
	c.run("helm", "uninstall", service)
	c.run("kubectl", "delete", "configmap", "understudy-"+service)
	c.check(os.RemoveAll(filepath.Join(c.dir, "greeter-0")))

	c.install(append(values, "createGroups=false", "job.mountBackups=true",
		fmt.Sprintf(`job.args=["snapshot", "restore", "greeter", "/backups/%s"]`, file))...)
	c.launch("greeter-0")
	c.run(c.job()...)
	c.awaitReady("greeter-0")
	if out := c.run("greeter", "hello", "Ada"); out != "Hello Ada, greeting 2\n" {
		t.Errorf("after the restore: %q, want greeting 2", out)
	}
}

func TestOwnEtcd(t *testing.T) {
	c := newCluster(t)
	etcd, err := process.Start(process.Spec{Name: "etcd", Program: "etcd", Args: []string{"-dir", t.TempDir()}})
	c.check(err)
	defer etcd.KillAndWait()
	c.check(etcd.AwaitStart(t.Context(), timeout))
	endpoint := strings.Fields(etcd.FirstLine())[1]
	c.install("replicas=1", "journal.enabled=false", fmt.Sprintf("etcd.endpoints=[%q]", endpoint),
		`job.args=["groups"]`)
	c.start("greeter-0")
	c.configureClient()
	t.Setenv("UNDERSTUDY_KUBERNETES", "")
	out := c.run("UNDERSTUDY_ETCD="+endpoint, "greeter", "hello", "Ada")
	if out != "Hello Ada, greeting 1\n" {
		t.Errorf("greeter hello printed %q", out)
	}
	if out := c.run(c.job()...); !strings.Contains(out, "greeter-0") {
		t.Errorf("the Job printed %q, want the group", out)
	}
}
