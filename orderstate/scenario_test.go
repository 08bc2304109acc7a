package orderstate

import (
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/cockroachdb/datadriven"
)

// TestScenarios runs the scripts in testdata. The -rewrite flag updates their expected output.
//
//	group level=reflected replicas=(S1,S2) sources=(C1) [max=32] [passive=(S2)] [detached]
//
// creates a group whose first entries open the sessions. Sessions are attached at all backups in
// every epoch, unless detached is given. A "do" block runs one world command per line.
func TestScenarios(t *testing.T) {
	scripts, err := filepath.Glob("testdata/*.txt")
	must(t, err)
	if len(scripts) == 0 {
		t.Fatal("testdata has no scripts")
	}

	for _, script := range scripts {
		t.Run(strings.TrimSuffix(filepath.Base(script), ".txt"), func(t *testing.T) {
			var w *world
			datadriven.RunTest(t, script, func(t *testing.T, d *datadriven.TestData) string {
				var out strings.Builder
				if d.Cmd == "group" {
					w = newGroup(d)
				}
				for command := range strings.Lines(d.Input) {
					output, err := w.do(command)
					out.WriteString(output)
					if err != nil {
						d.Fatalf(t, "%s: %v", command, err)
					}
				}
				return out.String()
			})
		})
	}
}

func newGroup(d *datadriven.TestData) *world {
	args := map[string][]string{}
	for _, a := range d.CmdArgs {
		args[a.Key] = a.Vals
	}
	level := args["level"][0]
	replicas := make([]Replica, len(args["replicas"]))
	for i, r := range args["replicas"] {
		replicas[i] = Replica(r)
	}
	maxPending := 32 // pendingSourceOrderMax
	if level != "reflected" {
		maxPending = 0 // the primary multicasts to its own backups
	}
	if len(args["max"]) > 0 {
		maxPending = must1(strconv.Atoi(args["max"][0]))
	}
	_, detached := args["detached"]
	w := newWorld(level, maxPending, replicas, args["sources"], detached)
	for _, r := range args["passive"] {
		w.replicas[Replica(r)].passive = true
	}
	return w
}
