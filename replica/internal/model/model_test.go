package model

import (
	"slices"
	"testing"
)

// A fault is a set of kinds of faults.
type fault uint8

const (
	crash fault = 1 << iota
	power
	partition
	diskLoss // of a replica that is down, with or without its machine; at most once
	rollback // of the volume of a replica that is down, to before the first write; at most once
	halt     // of an in-sync backup, which keeps its disk but never restarts

	anyFault = crash | power | partition | diskLoss
)

// A scope bounds a search.
type scope struct {
	name      string
	size      uint8 // of the group
	minInSync int
	faults    []fault // the kinds that the first fault may have, the second, and so on
	writes    uint8
	// maxElections, if set, ends the elections that the two sides of a partition could hold in
	// turn. The search then cannot check for deadlocks.
	maxElections uint8

	callingGroup      bool // the client is another group
	sideEffect        bool // the first write has one
	expiry            bool // the registration of a stopped replica can expire
	allDisks          bool // replies wait for every disk, as they do without synced journals
	evictsSlowDisk    bool // a disk that is behind counts as falling behind
	slowDisks         bool // a sync is a step of its own
	distrustsJournals bool // a recovered log counts as incomplete, as it does below Stable
	quorumCommit      bool // the group starts with it
	switches          bool // one handover may turn quorum commit on or off
	lowersFloor       bool // an operator may lower the floor to 1
	backupDonors      bool // a joiner may copy a backup, which may have connected but not caught up
	hasSpare          bool // the last replica starts outside the group
	unknownAdmissions bool // the write that admits a joiner has an unknown outcome
	unknownAdoptions  bool // so has the write that adopts a restarted peer
}

func (sc scope) allows(kind fault) bool {
	return slices.ContainsFunc(sc.faults, func(f fault) bool { return f&kind != 0 })
}

var scopes = []scope{
	{name: "restart", size: 2, minInSync: 1, faults: []fault{crash | power, crash | power}, writes: 1, expiry: true,
		distrustsJournals: true},
	{name: "pair", size: 2, minInSync: 1, faults: []fault{crash | partition, crash | partition}, writes: 2},
	{name: "partition", size: 3, minInSync: 1, faults: []fault{partition, partition}, writes: 1},
	{name: "floor", size: 3, minInSync: 2, faults: []fault{crash, crash, diskLoss}, writes: 1},
	{name: "isolation", size: 3, minInSync: 2, faults: []fault{partition}, writes: 2},
	{name: "caller", size: 3, minInSync: 2, faults: []fault{crash | partition}, writes: 1, callingGroup: true},
	{name: "callerlow", size: 3, minInSync: 1, faults: []fault{partition, partition}, writes: 1, callingGroup: true},
	{name: "race", size: 3, minInSync: 2, faults: []fault{partition, partition}, maxElections: 1, allDisks: true},
	{name: "effect", size: 3, minInSync: 2, faults: []fault{crash, crash}, writes: 1, sideEffect: true},
	{name: "power", size: 3, minInSync: 2, faults: []fault{power, diskLoss}, writes: 1, slowDisks: true},
	{name: "slow", size: 3, minInSync: 2, faults: []fault{crash}, writes: 1, slowDisks: true, evictsSlowDisk: true},
	{name: "slowcut", size: 3, minInSync: 2, faults: []fault{partition}, writes: 1, slowDisks: true},
	{name: "rollback", size: 3, minInSync: 2, faults: []fault{power, rollback}, writes: 2, slowDisks: true},
	{name: "evicted", size: 2, minInSync: 1, faults: []fault{crash, crash, rollback, crash}, writes: 2, expiry: true},
	{name: "quorum", size: 3, minInSync: 2, faults: []fault{crash, crash, diskLoss}, writes: 1, quorumCommit: true},
	{name: "quorumcut", size: 3, minInSync: 2, faults: []fault{partition}, writes: 1, sideEffect: true,
		quorumCommit: true},
	{name: "quorumon", size: 3, minInSync: 2, faults: []fault{crash}, writes: 1, switches: true},
	{name: "quorumoff", size: 3, minInSync: 2, faults: []fault{crash}, writes: 1, quorumCommit: true, switches: true},
	{name: "quorumfloor", size: 3, minInSync: 2, faults: []fault{crash, crash}, writes: 1, quorumCommit: true,
		lowersFloor: true},
	{name: "quorumadmit", size: 3, minInSync: 2, faults: []fault{crash | partition}, writes: 1, quorumCommit: true,
		hasSpare: true, unknownAdmissions: true},
	{name: "quorumadopt", size: 3, minInSync: 2, faults: []fault{crash, crash}, expiry: true, quorumCommit: true,
		unknownAdoptions: true},
	{name: "quorumjoiner", size: 4, minInSync: 2, faults: []fault{halt, halt}, writes: 1, quorumCommit: true,
		hasSpare: true, lowersFloor: true},
}

var largeScopes = []scope{
	{name: "any", size: 3, minInSync: 2, faults: []fault{anyFault, anyFault &^ partition}, writes: 1, expiry: true},
	{name: "anypair", size: 2, minInSync: 1, faults: slices.Repeat([]fault{anyFault &^ diskLoss}, 4), writes: 2,
		expiry: true},
	{name: "crashes", size: 3, minInSync: 2, faults: []fault{crash, crash, crash, diskLoss}, writes: 2,
		sideEffect: true},
	{name: "partitions", size: 3, minInSync: 2, faults: []fault{partition, partition}, writes: 1, maxElections: 2},
	{name: "slowpower", size: 3, minInSync: 2, faults: []fault{crash, power, diskLoss}, writes: 1, slowDisks: true},
	{name: "sloweffect", size: 3, minInSync: 2, faults: []fault{crash, crash}, writes: 2, slowDisks: true,
		sideEffect: true},
	{name: "slowwrites", size: 3, minInSync: 2, faults: []fault{crash | partition}, writes: 2, slowDisks: true,
		evictsSlowDisk: true},
	{name: "slowjoiner", size: 4, minInSync: 2, faults: []fault{halt, halt}, writes: 1, slowDisks: true,
		hasSpare: true, lowersFloor: true},
	{name: "four", size: 4, minInSync: 2, faults: []fault{crash | power}, writes: 1, slowDisks: true},
	{name: "three", size: 3, minInSync: 3, faults: []fault{crash | power, crash, diskLoss}, writes: 1,
		sideEffect: true},
	{name: "incomplete", size: 3, minInSync: 1, faults: []fault{crash, crash | power, crash}, writes: 1,
		distrustsJournals: true},
	{name: "quorumany", size: 3, minInSync: 2, faults: []fault{anyFault, anyFault &^ partition}, writes: 1,
		expiry: true, quorumCommit: true},
	{name: "quorumcuts", size: 3, minInSync: 2, faults: []fault{partition, partition}, writes: 1, maxElections: 2,
		quorumCommit: true},
	{name: "quorumeffect", size: 3, minInSync: 2, faults: []fault{crash, crash}, writes: 1, slowDisks: true,
		sideEffect: true, quorumCommit: true},
	{name: "quorumslow", size: 3, minInSync: 2, faults: []fault{crash | partition}, writes: 2, slowDisks: true,
		evictsSlowDisk: true, quorumCommit: true},
	{name: "quorumrollback", size: 3, minInSync: 2, faults: []fault{crash | power, rollback}, writes: 2,
		quorumCommit: true},
	{name: "quorumcaller", size: 3, minInSync: 2, faults: []fault{crash | partition}, writes: 1, callingGroup: true,
		quorumCommit: true},
	{name: "quorumdonor", size: 3, minInSync: 2, faults: []fault{crash, diskLoss, partition}, writes: 1,
		maxElections: 1, quorumCommit: true, lowersFloor: true, backupDonors: true},
	{name: "quorumfour", size: 4, minInSync: 2, faults: []fault{crash | power}, writes: 1, quorumCommit: true},
	{name: "quorumchanges", size: 3, minInSync: 2, faults: []fault{crash, crash}, writes: 1, quorumCommit: true,
		switches: true, lowersFloor: true},
}

func TestLifecycle(t *testing.T) {
	all := scopes
	if *full {
		all = slices.Concat(scopes, largeScopes)
	}
	for _, sc := range all {
		t.Run(sc.name, func(t *testing.T) {
			m := newModel(sc)
			sp := space[state]{initial: m.initial(), steps: m.steps, key: m.key, isFinal: m.isFinal}
			if sc.maxElections > 0 {
				sp.isFinal = nil
			}
			if err := sp.search(); err != nil {
				t.Error(err)
			}
			t.Logf("%d states, %d of a primary", len(sp.states), len(m.trackers))
		})
	}
}
