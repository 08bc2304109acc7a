//go:build unix

package drills

import (
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/understudy-rpc/understudy/test/harness/cluster"
)

var selection = flag.String("drills", "", "names of the drills to run, separated by spaces or commas, or all")

// A drill is one row of the report.
type drill struct {
	name, fault, required string
	run                   func(*env)
	exclusive             bool // needs much CPU, so no other drill runs at the same time
}

var drills = []drill{
	{"etcd-down", "etcd down for 60 s", "no failed call, no failover", etcdDown, false},
	{"etcd-cut", "primary cut off from etcd for 25 s", "no failed call, no failover", etcdCut, false},
	{"etcd-slow", "etcd answers in 700 ms, primary killed", "a failover", etcdSlow, false},
	{"shared-machine", "a backup and etcd's leader killed", "calls resume within 1.5 s of etcd", sharedMachine, true},
	{"freeze", "all replicas frozen for 2 s", "no failover or eviction", freeze, false},
	{"reset", "one connection reset at 150 ms RTT", "no failover or eviction", reset, false},
	{"join", "join at 5 MiB/s, Restore of 20 s", "finishes within the memory limit", join, true},
	{"restart", "each replica killed, 15 s of log", "no failed call", rollingRestart, false},
	{"passwords", "20 clients with passwords, etcd restarts", "no failed call", passwords, true},
	{"etcd-lost", "etcd lost, state only in memory", "nothing lost", etcdLost, false},
	{"backup", "backup under load, restore elsewhere", "equal state, timers included", backup, false},
	{"hung", "hung primary, failure timeout 100 ms", "target: as fast as hashicorp/raft", hung, true},
}

// An outcome is the result of a drill.
type outcome struct {
	verdict  string
	measured []string
}

func selectDrills(t *testing.T) []drill {
	switch *selection {
	case "":
		t.Skip("takes minutes: run make suite NAME=drills")
	case "all":
		return drills
	}
	var names []string
	for _, d := range drills {
		names = append(names, d.name)
	}
	var selected []drill
	for name := range strings.FieldsSeq(strings.ReplaceAll(*selection, ",", " ")) {
		i := slices.Index(names, name)
		if i < 0 {
			t.Fatalf("unknown drill %q; the drills are %v", name, names)
		}
		selected = append(selected, drills[i])
	}
	return selected
}

func TestDrills(t *testing.T) {
	selected := selectDrills(t)
	cluster.Timeout = 3 * time.Minute
	t.Cleanup(cluster.Clean)
	ctl := build(t, "cmd/understudyctl", "-tags=noetcd") // now, because linking would disturb a drill
	outcomes := make([]outcome, len(selected))
	t.Cleanup(func() { printReport(selected, outcomes) })
	for i, d := range selected {
		t.Run(d.name, func(t *testing.T) {
			if !d.exclusive {
				t.Parallel()
			}
			o := &outcomes[i]
			o.verdict = "ok"
			t.Cleanup(func() { // runs after the cluster has searched the logs for panics
				if t.Failed() {
					o.verdict = "MISSED"
				}
			})
			d.run(&env{Cluster: newCluster(t), t: t, outcome: o, ctlPath: ctl})
		})
	}
}

func printReport(selected []drill, outcomes []outcome) {
	w := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	defer w.Flush()
	fmt.Fprintln(w, "DRILL\tRESULT\tFAULT\tREQUIRED\tMEASURED")
	for i, d := range selected {
		o := outcomes[i]
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\n", d.name, o.verdict, d.fault, d.required, strings.Join(o.measured, "; "))
	}
}
