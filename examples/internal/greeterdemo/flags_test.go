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
	"github.com/understudy-rpc/understudy/examples/internal/demo"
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
		refused string // what is said of args that are no good
	}{
		{parse: run,
			want: runConfig{Config: demo.Config{Duration: 20 * time.Second, KillEvery: 3 * time.Second, Replicas: 3},
				callers: 16}},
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
				NoKill: true}, callers: 16}},
		{parse: run, args: "--scenario handover",
			want: runConfig{Config: demo.Config{Duration: 20 * time.Second, KillEvery: 3 * time.Second, Replicas: 3,
				Scenario: "handover"}, callers: 16}},
		{parse: run, args: "--metrics 127.0.0.1:9464",
			want: runConfig{Config: demo.Config{Duration: 20 * time.Second, KillEvery: 3 * time.Second, Replicas: 3},
				callers: 16, metrics: "127.0.0.1:9464"}},
		{parse: run, args: "--metrics :0", refused: `":0" is no host:port with a port`},
		{parse: run, args: "--metrics 9464", refused: `"9464" is no host:port with a port`},
		{parse: run, args: "--scenario flood", refused: `no --scenario "flood"`},
		{parse: run, args: "--mode mixed",
			want: runConfig{Config: demo.Config{Duration: 20 * time.Second, KillEvery: 3 * time.Second, Replicas: 3,
				Mode: "mixed"}, callers: 16}},
		{parse: run, args: "--mode warm", refused: `no --mode "warm"`},
		{parse: run, args: "--replicas 1", refused: "--no-kill"},
		{parse: run, args: "--replicas 0 --no-kill", refused: "--replicas must be from 1 to 26"},
		{parse: run, args: "--replicas 27", refused: "--replicas must be from 1 to 26"},
		{parse: run, args: "--callers 0", refused: "--callers must be from 1 to 10000"},
		{parse: run, args: "--duration 0s", refused: "--duration must be positive"},
		{parse: run, args: "--kill-every -1s", refused: "--kill-every must be positive"},
		{parse: run, args: "--level raft", refused: `unknown level "raft"`},
		{parse: run, args: "--etcd localhost", refused: `"localhost" is no host:port`},
		{parse: run, args: "--etcd a:1,", refused: `"" is no host:port`},
		{parse: run, args: "--etcd http://a:1", refused: "no host:port"},
		{parse: run, args: "--chaos", refused: "flag provided but not defined"},
		{parse: run, args: "--no-kill replica", refused: `what is "replica"?`},
		{parse: replica, args: "--name a",
			want: replicaConfig{listen: "127.0.0.1:0", ReplicaConfig: demo.ReplicaConfig{
				Name: "a", Peers: "127.0.0.1:0", Part: demo.Part{Etcd: "127.0.0.1:2379", Group: "greeter"}}}},
		{parse: replica, args: "--name b --listen :50051 --peers 10.0.0.1:50052 --etcd h:1 --group g --level stable " +
			"--verbose --control",
			want: replicaConfig{listen: ":50051", ReplicaConfig: demo.ReplicaConfig{Name: "b", Peers: "10.0.0.1:50052",
				Level: understudy.Stable, Part: demo.Part{Etcd: "h:1", Group: "g", Verbose: true, Control: true}}}},
		{parse: replica, refused: "--name is missing"},
		{parse: replica, args: "--name a --etcd=", refused: "no host:port"},
		{parse: client,
			want: clientConfig{Part: demo.Part{Etcd: "127.0.0.1:2379", Group: "greeter"}, callers: 16}},
		{parse: client, args: "--callers 2 --duration 5s --etcd h:1 --group g --verbose --control",
			want: clientConfig{Part: demo.Part{Etcd: "h:1", Group: "g", Verbose: true, Control: true},
				callers: 2, duration: 5 * time.Second}},
		{parse: client, args: "--duration -5s", refused: "--duration can't be negative"},
		{parse: client, args: "--callers 10001", refused: "--callers must be"},
		{parse: etcd, want: demo.Etcd{Listen: "127.0.0.1:2379"}},
		{parse: etcd, args: "--listen 127.0.0.1:0", want: demo.Etcd{Listen: "127.0.0.1:0"}},
		{parse: etcd, args: "--listen 2379", refused: "no host:port"},
	} {
		var said strings.Builder
		got, err := c.parse(strings.Fields(c.args), &said)
		if c.refused != "" {
			if err == nil || !strings.Contains(said.String(), c.refused) {
				t.Errorf("%s: %v, and said %q", c.args, err, said.String())
			}
			continue
		}
		if err != nil || said.Len() > 0 {
			t.Errorf("%s: %v, and said %q", c.args, err, said.String())
		}
		if diff := cmp.Diff(c.want, got,
			cmp.AllowUnexported(runConfig{}, replicaConfig{}, clientConfig{})); diff != "" {
			t.Errorf("%s: %s", c.args, diff)
		}
	}
}

func TestHelp(t *testing.T) {
	t.Parallel()
	var said strings.Builder
	if _, err := parseRun([]string{"--help"}, &said); !errors.Is(err, flag.ErrHelp) {
		t.Errorf("help is %v", err)
	}
	for _, name := range []string{"duration", "kill-every", "callers", "level", "replicas", "etcd", "no-kill"} {
		if !strings.Contains(said.String(), "-"+name) {
			t.Errorf("the help doesn't name --%s:\n%s", name, said.String())
		}
	}
}

func TestDispatchRefuses(t *testing.T) {
	t.Parallel()
	for args, want := range map[string]int{"--help": 0, "replica -h": 0, "client --chaos": 2, "etcd x": 2,
		"replicas": 2, "replica": 2} {
		if got := Main(nil, strings.Fields(args), strings.NewReader(""), io.Discard, io.Discard); got != want {
			t.Errorf("%s: %d, want %d", args, got, want)
		}
	}
}
