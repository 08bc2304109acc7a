//go:build unix

package cli

import (
	"testing"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/replica"
)

func TestSetQuorumCommit(t *testing.T) {
	env := newTestEnv(t)
	env.setEnv()
	env.stateful = true
	for _, name := range []string{"a", "b", "c"} {
		j, err := disk.Open(t.TempDir(), disk.Sync)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = j.Close() })

		env.start(name, replica.WithJournal(j), replica.WithLevel(understudy.Stable))
	}
	waitForOutput(t, `level Stable,`, "status", "test", "--expect", "3")

	wantOutput(t, exitUsage, `neither on nor off`, "set-quorum-commit", "test", "yes")
	wantOutput(t, exitOK, `quorum commit is already off`, "set-quorum-commit", "test", "off")
	waitForOutput(t, `quorum commit is (already )?on`, "set-quorum-commit", "test", "on")
	waitForOutput(t, `level Stable with quorum commit`, "status", "test", "--expect", "3")
	env.invoke(counterAdd, 3)

	wantOutput(t, exitOK, `is 1\nquorum commit is suspended while MinInSync is 1`, "set-min-in-sync", "test", "1")
	waitForOutput(t, `with quorum commit \(suspended while MinInSync is 1\),`, "status", "test")
	wantOutput(t, exitOK, `already on, but suspended`, "set-quorum-commit", "test", "on")
	wantOutput(t, exitOK, `is 2\n$`, "set-min-in-sync", "test", "2")
	waitForOutput(t, `with quorum commit,`, "status", "test")

	wantOutput(t, exitFailed, `turn it off before you change the level`, "set-level", "test", "direct")
	waitForOutput(t, `quorum commit is (already )?off`, "set-quorum-commit", "test", "off")
	env.wantCount(3)
}
