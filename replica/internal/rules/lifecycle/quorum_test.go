package lifecycle

import (
	"testing"

	"github.com/understudy-rpc/understudy/election/record"
)

// A replica whose journal has failed keeps its state in memory until CanServe is true.
func TestLoneBackupCannotServeWithQuorumCommit(t *testing.T) {
	t.Parallel()
	view := record.State{Group: record.Group{Level: "Stable", Durability: record.QuorumSynced, MinInSync: 2}}
	var all Poll
	for _, name := range []string{"primary", "near", "far"} {
		m := record.Member{Name: name, Incarnation: 1}
		view.InSync = append(view.InSync, m)
		all = append(all, Response{Asked: record.Replica{Member: m}, From: m})
	}
	view.Primary = view.InSync[0]

	if !all[:1].CanServe(view) || !all[1:].CanServe(view) {
		t.Error("the primary, or two backups, cannot serve")
	}
	if all[2:].CanServe(view) {
		t.Error("a backup can serve without a second log")
	}
}
