package greeterdemo

import (
	"errors"
	"flag"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/test/harness/demo"
)

func TestFlags(t *testing.T) {
	t.Parallel()
	run := func(args []string, out io.Writer) (any, error) { return parseRun(args, out) }
	replica := func(args []string, out io.Writer) (any, error) { return parseReplica(args, out) }
	client := func(args []string, out io.Writer) (any, error) { return parseClient(args, out) }
	etcd := func(args []string, out io.Writer) (any, error) { return parseEtcd(args, out) }
	for _, c := range []struct {
		parse   func([]string, io.Writer) (any, error)
		args    string
		want    any
		wantErr string // substring of the expected error output
	}{
		{parse: run,
			want: runConfig{Config: demo.Config{Duration: 20 * time.Second, KillEvery: 3 * time.Second, Replicas: 3,
				Level: understudy.Stable}, callers: 16}},
		{parse: run, args: "--duration 1m --kill-every 1500ms --callers 4 --level direct --replicas 5 --etcd " +
			"10.0.0.1:2379,etcd:2379 --no-kill --logs /tmp",
			want: runConfig{Config: demo.Config{Duration: time.Minute, KillEvery: 1500 * time.Millisecond,
				Level: understudy.Direct, Replicas: 5,
				Etcd: "10.0.0.1:2379,etcd:2379", NoKill: true, Logs: "/tmp"}, callers: 4}},
		{parse: run, args: "-level Stable",
			want: runConfig{Config: demo.Config{Duration: 20 * time.Second, KillEvery: 3 * time.Second, Replicas: 3,
				Level: understudy.Stable}, callers: 16}},
		{parse: run, args: "--level reflected --replicas 1 --no-kill",
			want: runConfig{Config: demo.Config{Duration: 20 * time.Second, KillEvery: 3 * time.Second, Replicas: 1,
				Level: understudy.Reflected, NoKill: true}, callers: 16}},
		{parse: run, args: "--scenario handover",
			want: runConfig{Config: demo.Config{Duration: 20 * time.Second, KillEvery: 3 * time.Second, Replicas: 3,
				Level: understudy.Stable, Scenario: "handover"}, callers: 16}},
		{parse: run, args: "--metrics 127.0.0.1:9464",
			want: runConfig{Config: demo.Config{Duration: 20 * time.Second, KillEvery: 3 * time.Second, Replicas: 3,
				Level: understudy.Stable}, callers: 16, metrics: "127.0.0.1:9464"}},
		{parse: run, args: "--metrics :0", wantErr: `":0" is not a host:port with a port`},
		{parse: run, args: "--metrics 9464", wantErr: `"9464" is not a host:port with a port`},
		{parse: run, args: "--scenario flood", wantErr: `unknown --scenario "flood"`},
		{parse: run, args: "--mode mixed",
			want: runConfig{Config: demo.Config{Duration: 20 * time.Second, KillEvery: 3 * time.Second, Replicas: 3,
				Level: understudy.Stable, Mode: "mixed"}, callers: 16}},
		{parse: run, args: "--mode warm", wantErr: `unknown --mode "warm"`},
		{parse: run, args: "--replicas 1", wantErr: "--no-kill"},
		{parse: run, args: "--replicas 0 --no-kill", wantErr: "--replicas must be from 1 to 26"},
		{parse: run, args: "--replicas 27", wantErr: "--replicas must be from 1 to 26"},
		{parse: run, args: "--callers 0", wantErr: "--callers must be from 1 to 10000"},
		{parse: run, args: "--duration 0s", wantErr: "--duration must be positive"},
		{parse: run, args: "--kill-every -1s", wantErr: "--kill-every must be positive"},
		{parse: run, args: "--level raft", wantErr: `unknown level "raft"`},
		{parse: run, args: "--etcd localhost", wantErr: `"localhost" is not a host:port`},
		{parse: run, args: "--etcd a:1,", wantErr: `"" is not a host:port`},
		{parse: run, args: "--etcd http://a:1", wantErr: "not a host:port"},
		{parse: run, args: "--chaos", wantErr: "flag provided but not defined"},
		{parse: run, args: "--no-kill replica", wantErr: `unexpected argument "replica"`},
		{parse: replica, args: "--name a",
			want: replicaConfig{listen: "127.0.0.1:0", ReplicaConfig: demo.ReplicaConfig{
				Name: "a", Peers: "127.0.0.1:0", Level: understudy.Stable,
				ProcessConfig: demo.ProcessConfig{Etcd: "127.0.0.1:2379", Group: "greeter"}}}},
		{parse: replica, args: "--name b --listen :50051 --peers 10.0.0.1:50052 --etcd h:1 --group g --level stable " +
			"--verbose --control",
			want: replicaConfig{listen: ":50051", ReplicaConfig: demo.ReplicaConfig{Name: "b", Peers: "10.0.0.1:50052",
				Level:         understudy.Stable,
				ProcessConfig: demo.ProcessConfig{Etcd: "h:1", Group: "g", Verbose: true, Control: true}}}},
		{parse: replica, wantErr: "--name is required"},
		{parse: replica, args: "--name a --etcd=", wantErr: "not a host:port"},
		{parse: client,
			want: clientConfig{ProcessConfig: demo.ProcessConfig{Etcd: "127.0.0.1:2379", Group: "greeter"},
				callers: 16}},
		{parse: client, args: "--callers 2 --duration 5s --etcd h:1 --group g --verbose --control",
			want: clientConfig{ProcessConfig: demo.ProcessConfig{Etcd: "h:1", Group: "g", Verbose: true, Control: true},
				callers: 2, duration: 5 * time.Second}},
		{parse: client, args: "--duration -5s", wantErr: "--duration must not be negative"},
		{parse: client, args: "--callers 10001", wantErr: "--callers must be"},
		{parse: etcd, want: demo.Etcd{Listen: "127.0.0.1:2379"}},
		{parse: etcd, args: "--listen 127.0.0.1:0", want: demo.Etcd{Listen: "127.0.0.1:0"}},
		{parse: etcd, args: "--listen 2379", wantErr: "not a host:port"},
	} {
		var output strings.Builder
		got, err := c.parse(strings.Fields(c.args), &output)
		if c.wantErr != "" {
			if err == nil || !strings.Contains(output.String(), c.wantErr) {
				t.Errorf("%s: got error %v and output %q, want %q", c.args, err, output.String(), c.wantErr)
			}
			continue
		}
		if err != nil || output.Len() > 0 {
			t.Errorf("%s: got error %v and output %q, want neither", c.args, err, output.String())
		}
		if diff := cmp.Diff(c.want, got,
			cmp.AllowUnexported(runConfig{}, replicaConfig{}, clientConfig{})); diff != "" {
			t.Errorf("%s: %s", c.args, diff)
		}
	}
}

func TestHelp(t *testing.T) {
	t.Parallel()
	var output strings.Builder
	if _, err := parseRun([]string{"--help"}, &output); !errors.Is(err, flag.ErrHelp) {
		t.Errorf("--help: got %v, want flag.ErrHelp", err)
	}
	for _, name := range []string{"duration", "kill-every", "callers", "level", "replicas", "etcd", "no-kill"} {
		if !strings.Contains(output.String(), "-"+name) {
			t.Errorf("help text omits --%s:\n%s", name, output.String())
		}
	}
}

func TestUsageExitCodes(t *testing.T) {
	t.Parallel()
	for args, want := range map[string]int{"--help": 0, "replica -h": 0, "client --chaos": 2, "etcd x": 2,
		"replicas": 2, "replica": 2} {
		if got := Main(testService, strings.Fields(args), strings.NewReader(""), io.Discard, io.Discard); got != want {
			t.Errorf("%s: exit code %d, want %d", args, got, want)
		}
	}
}
