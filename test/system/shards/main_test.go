//go:build unix

package shards

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/cluster"
)

var ctlPath = flag.String("understudyctl", "", "path of understudyctl; without it the tests are skipped")

// summary is printed after the results of the tests.
var summary string

func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == "replica" {
		runReplica(os.Args[2:])
		return
	}
	m.Run()
	fmt.Print(summary)
}

// deployment is an etcd with any number of groups. Only the test's goroutine may use it.
type deployment struct {
	*cluster.Launcher
	t        *testing.T
	replicas map[string]map[string]*child // by group and name
	// dataDir, if set, holds the journals of replicas that are configured as by server.Main.
	dataDir string
}

// A child is a replica's process.
type child struct {
	*process.Child[command, usage]
	release int
}

func newDeployment(t *testing.T) *deployment {
	if *ctlPath == "" {
		t.Skip("takes a minute: run make suite NAME=shards or NAME=shards-upgrade, or make bench NAME=shards")
	}
	return &deployment{Launcher: cluster.NewLauncher(t), t: t, replicas: map[string]map[string]*child{}}
}

func (c *deployment) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

var replicaNames = []string{"a", "b", "c"}

// startGroups starts three replicas of each group, and waits until they are in-sync.
func (c *deployment) startGroups(groups ...string) {
	c.t.Helper()
	for _, group := range groups {
		for _, name := range replicaNames {
			c.start(group, name, 1)
		}
	}
	c.awaitInSync(groups...)
}

func (c *deployment) start(group, name string, release int) {
	service, shard, _ := strings.Cut(group, ".")
	args := []string{"replica", "-target", c.Target(service), "-shard", shard, "-name", name,
		"-release", strconv.Itoa(release)}
	if c.dataDir != "" {
		args = append(args, "-journal", filepath.Join(c.dataDir, group+"-"+name))
	}
	self, err := os.Executable()
	c.must(err)
	p := cluster.Launch[command, usage](c.Launcher,
		process.Spec{Name: group + "/" + name, Program: "nice", Args: niceArgs(self, args...)})
	c.t.Cleanup(func() { // before the launcher kills it
		if current := c.replicas[group][name]; current != nil && current.Child == p && p.Exited() {
			c.t.Error(p.ExitError())
		}
	})
	if c.replicas[group] == nil {
		c.replicas[group] = map[string]*child{}
	}
	c.replicas[group][name] = &child{p, release}
}

// niceArgs returns the arguments with which nice(1) runs a program at a lower priority than etcd.
// Dozens of replicas would otherwise starve etcd, which normally has its own CPUs.
func niceArgs(program string, args ...string) []string {
	return append([]string{"-n", "10", program}, args...)
}

func (c *deployment) killGroup(group string) {
	for _, p := range c.replicas[group] {
		if p.Exited() {
			c.t.Error(p.ExitError())
		}
		p.KillAndWait()
	}
	delete(c.replicas, group)
}

// awaitInSync waits until all replicas of the groups are in-sync and ready.
func (c *deployment) awaitInSync(groups ...string) {
	c.t.Helper()
	for _, group := range groups {
		c.must(process.Poll(c.t.Context(), time.Minute, func() error {
			if s := c.Read(group); len(s.InSync) < len(replicaNames) || len(s.Unregistered) > 0 {
				return fmt.Errorf("%s has the in-sync replicas %v", group, s.InSync)
			}
			if out, code := c.run("status " + group); code != 0 {
				return errors.New(out)
			}
			return nil
		}))
	}
}

func (c *deployment) command(args string) *exec.Cmd {
	return exec.CommandContext(c.t.Context(), "nice",
		niceArgs(*ctlPath, append(strings.Fields(args), "--etcd", c.Etcd.Addr())...)...)
}

// run runs understudyctl, and returns its output and exit code.
func (c *deployment) run(args string) (string, int) {
	cmd := c.command(args)
	out, _ := cmd.CombinedOutput()
	return string(out), cmd.ProcessState.ExitCode()
}

// want runs understudyctl, and checks its exit code and that its output matches pattern.
func (c *deployment) want(code int, pattern, args string) {
	c.t.Helper()
	if out, got := c.run(args); got != code || !regexp.MustCompile("(?s)"+pattern).MatchString(out) {
		c.t.Fatalf("understudyctl %s: exit code %d, want %d and output that matches %q:\n%s",
			args, got, code, pattern, out)
	}
}

func call(conn *grpc.ClientConn, method, key, argument string) (string, error) {
	reply := new(row)
	err := conn.Invoke(context.Background(), method, &request{Name: key, DefaultValue: argument}, reply)
	return reply.GetValue(), err
}
