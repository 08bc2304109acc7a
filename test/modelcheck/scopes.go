package modelcheck

import "slices"

// Scopes is what make explore visits. What had only been argued before comes first: detaching, null
// messages, the taking over of (stable, N].
var Scopes = []Scope{
	{
		Name: "detached", Description: "R11: a source and a backup can't hear each other, and the primary dies",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 2,
		Attaching: true,
		Faults:    Faults{Crashes: 1, Partitions: 1},
	},
	{
		Name: "detached2", Description: "R11: another source's reply depends on a message that the backup can't hear",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 2,
		Attaching: true,
		Faults:    Faults{Crashes: 1, Partitions: 1},
	},
	{
		Name: "detached3", Description: "R11: detached, attached, detached again, and cut while they say so",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 2,
		Attaching: true,
		Faults:    Faults{Crashes: 1, Partitions: 2, Resets: 1},
	},
	{
		Name: "detached4", Description: "R11: a peer that hears, and two takeovers",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 3,
		Attaching: true,
		Faults:    Faults{Crashes: 1, Partitions: 1, Depositions: 1}, Bound: 1e6,
	},
	{
		Name: "detached5", Description: "R11, R12.4: the marks of one epoch in the next",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 3,
		Attaching: true,
		Faults:    Faults{Crashes: 2, Partitions: 1}, Bound: 3e6,
	},
	{
		Name: "detached6", Description: "R11: an epoch has just started, and the other backup can't hear the source",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 3,
		Attaching: true,
		Faults:    Faults{Crashes: 2, Partitions: 1},
		Begin: []string{"S3 can't hear C1", "S1 dies", "S2 is elected", "S2→S3", "S3→S2", "S2→C1", "C1→S2",
			"C1→S2"},
	},
	{
		Name: "detached7", Description: "R11, R13: who joins hears the source before it is counted in-sync, or after",
		Level: Reflected, Replicas: 3, Absent: 1, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 2,
		Attaching: true,
		Faults:    Faults{Crashes: 1, Partitions: 1}, Bound: 1e6,
	},
	{
		Name: "nulls", Description: "R4: null messages, and what a dead source leaves",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 1, Epochs: 2,
		Faults: Faults{Crashes: 1, ClientCrashes: 1, Resets: 1},
	},
	{
		Name: "again", Description: "R12.3: who takes over takes (stable, N] into its pendingSourceOrder, and dies",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 3,
		Faults: Faults{Crashes: 2},
	},
	{
		Name: "takeover", Description: "R1-R3, R12: a source and the primary die",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{2, 2}, Outstanding: 1, Max: 8, Epochs: 2,
		Faults: Faults{Crashes: 1, ClientCrashes: 1}, Bound: 1e6,
	},
	{
		Name: "takeover3", Description: "R12: three replicas",
		Level: Reflected, Replicas: 3, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 2,
		Faults: Faults{Crashes: 1},
	},
	{
		Name: "replies", Description: "R1, R2: replies are lost, and overtake each other",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 2,
		Faults: Faults{Crashes: 1, Losses: 1},
	},
	{
		Name: "headers", Description: "R5, R1: what doesn't fit a header goes on the session's stream, and is overtaken",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Header: 1, Max: 8, Epochs: 2,
		Faults: Faults{Crashes: 1},
	},
	{
		Name: "streams1", Description: "FIG. 8: a second call reflects what the first brought",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Max: 8, Epochs: 2,
		Faults: Faults{Crashes: 1, Resets: 2},
	},
	{
		Name: "deaths", Description: "R12.1: what a dead source has sent arrives late, and not everywhere",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 2,
		Faults: Faults{Crashes: 1, ClientCrashes: 1}, Bound: 1e6,
	},
	{
		Name: "reads", Description: "R10: what was accepted is read, though the old primary lives on, and a session is skipped",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{0, 1}, Outstanding: 1, Reads: 1, Max: 8, Epochs: 2,
		Faults: Faults{Depositions: 1, Skips: 1},
	},
	{
		Name: "readsstable", Description: "R10: the same at Stable, where a takeover doesn't wait for sessions",
		Level: Stable, Replicas: 2, Sources: 2, Calls: [2]int{0, 1}, Outstanding: 1, Reads: 1, Epochs: 2,
		Faults: Faults{Depositions: 1},
	},
	{
		Name: "readsdeaf", Description: "R10, R11: the same, of a session that the new primary can't hear",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{0, 1}, Outstanding: 1, Reads: 1, Max: 8, Epochs: 2,
		Attaching: true,
		Faults:    Faults{Depositions: 1, Partitions: 1},
		Begin:     []string{"S2 can't hear C1"},
	},
	{
		Name: "skipped", Description: "I5: a session sleeps through an epoch in which its reply was lost",
		Level: Reflected, Replicas: 3, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 3,
		Faults: Faults{Crashes: 2, Skips: 1},
		Begin: []string{
			"C1 calls", "RPC c1.1", "RPC c1.1", "S1 dies", "S2 is elected", "S2→S3", "S3→S2", "S2→C2", "C2→S2",
			"S2 gives C1 up",
			"S2→S3", "S3→S2", "S2→C2",
		},
	},
	{
		Name: "streams", Description: "FIG. 8, R3: streams are cut with what was on them",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 2,
		Faults: Faults{Crashes: 1, Resets: 1},
	},
	{
		Name: "partition", Description: "R8, R9: the old primary lives on, and a session is skipped",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Max: 8, Epochs: 3,
		Faults: Faults{Depositions: 2, Skips: 1}, Bound: 1e6,
	},
	{
		Name: "direct", Description: "the primary multicasts to its backups",
		Level: Direct, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Epochs: 3,
		Faults: Faults{Crashes: 2, ClientCrashes: 1, Resets: 1},
	},
	{
		Name: "stable1", Description: "R1b: two crashes, one source",
		Level: Stable, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Epochs: 3,
		Faults: Faults{Crashes: 2, Resets: 1},
	},
	{
		Name: "fig9", Description: "R3: a source reflects, and dies with its frames; the primary dies",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{2, 1}, Outstanding: 2, Max: 8, Epochs: 2,
		Faults: Faults{Crashes: 1, ClientCrashes: 1, Losses: 1}, Bound: 1e6,
	},
	{
		Name: "stable", Description: "R1b: three crashes, a source's among them",
		Level: Stable, Replicas: 3, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Epochs: 3,
		Faults: Faults{Crashes: 2, ClientCrashes: 1}, Bound: 1e6,
	},
	{
		Name: "stableold", Description: "R1b, R9: the old primary lives on",
		Level: Stable, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Epochs: 3,
		Faults: Faults{Crashes: 1, Depositions: 2, Resets: 1}, Bound: 1e6,
	},
	{
		Name: "evict", Description: "R13: shrink",
		Level: Stable, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Epochs: 3,
		Faults: Faults{Crashes: 1, Depositions: 1, Evictions: 1}, Bound: 1e6,
	},
	{
		Name: "oldstore", Description: "I5: a store that was restored elects who was evicted: what was stable is gone, and " +
			"whoever knew it is told",
		Level: Stable, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Epochs: 3,
		Faults: Faults{Crashes: 2, Evictions: 1, Restores: 1}, Bound: 1e6,
		Begin: []string{"S1 evicts S3"},
	},
	{
		Name: "join", Description: "R13: grow, while the history is cut",
		Level: Stable, Replicas: 3, Absent: 1, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Epochs: 3, Truncate: true,
		Faults: Faults{Crashes: 2}, Bound: 1e6,
	},
	{
		Name: "joinagain", Description: "R1b, R13: a transfer starts again in the next epoch, and who joins had " +
			"acknowledged in the one before",
		Level: Stable, Replicas: 3, Absent: 1, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Epochs: 2,
		Faults: Faults{Crashes: 1}, Bound: 1e6,
		Begin: []string{"S3 joins with S1's snapshot", "C1 calls", "C1 calls", "RPC c1.1", "RPC c1.2"},
	},
	{
		Name: "joinlow", Description: "R13: grow below Stable",
		Level: Reflected, Replicas: 3, Absent: 1, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 3,
		Truncate: true,
		Faults:   Faults{Crashes: 2}, Bound: 1e6,
	},
	{
		Name: "sparse", Description: "R17: a source holds its frames back, and the primary dies before it passes them on",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 2, Relayed: 1,
		Faults: Faults{Crashes: 1, ClientCrashes: 1, Resets: 1},
	},
	{
		Name: "sparse3", Description: "R17: the same of both sources, with three replicas",
		Level: Reflected, Replicas: 3, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 3, Relayed: 2,
		Faults: Faults{Crashes: 2}, Bound: 1e6,
	},
	{
		Name: "sparsestable", Description: "R1b, R17: the same at Stable, where the backups acknowledge what was passed on",
		Level: Stable, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 2, Relayed: 1,
		Faults: Faults{Crashes: 1, ClientCrashes: 1, Resets: 1},
	},
	{
		Name: "sparsedeaf", Description: "R11, R17: the same, while a backup can't hear the source",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 2, Relayed: 1,
		Attaching: true,
		Faults:    Faults{Crashes: 1, Partitions: 1}, Bound: 1e6,
	},
	{
		Name: "sparsechat", Description: "S7, R17: the same of a streaming call's inputs",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{2, 1}, Outstanding: 2, Max: 8, Epochs: 2, Relayed: 1,
		Chat:   true,
		Faults: Faults{Crashes: 1, Resets: 1}, Bound: 1e6,
	},
	{
		Name: "sparsechatstable", Description: "S12, R17: the same at Stable, where one source's turn speaks to the other",
		Level: Stable, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Epochs: 2, Relayed: 1,
		Chat:   true,
		Faults: Faults{Crashes: 1}, Bound: 1e6,
	},
	{
		Name: "passive", Description: "R15: a passive backup takes a state whose turns aren't stable yet, and the primary dies",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 2, Passive: 1,
		Faults: Faults{Crashes: 1, ClientCrashes: 1, Pulls: 1},
	},
	{
		Name: "passivevoid", Description: "R15: the same, and the next epoch gives that place to another call",
		Level: Reflected, Replicas: 3, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 2, Passive: 1,
		Faults: Faults{Crashes: 1, ClientCrashes: 1, Pulls: 2},
		Begin: []string{"C1 calls", "RPC c1.1", "S3 receives S1's state", "S1 dies", "C1 dies",
			"lost: what C1 had sent to S2", "lost: what C1 had sent to S3"},
	},
	{
		Name: "passiveall", Description: "FIG. 2: all backups are passive, and two primaries die",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 3, Passive: 3,
		Faults: Faults{Crashes: 2, Pulls: 2}, Bound: 1e6,
	},
	{
		Name: "passivestable", Description: "FIG. 2 at Stable, while the old primary lives on",
		Level: Stable, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Epochs: 3, Passive: 2, Truncate: true,
		Faults: Faults{Crashes: 1, Depositions: 1, Pulls: 2}, Bound: 1e6,
	},
	{
		Name: "chat", Description: "S7: what of a streaming call's inputs is acknowledged, and the primary dies",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{2, 1}, Outstanding: 2, Max: 8, Epochs: 2,
		Chat:   true,
		Faults: Faults{Crashes: 1, Resets: 1}, Bound: 1e6,
	},
	{
		Name: "chatstable", Description: "S12: at Stable one source's turn speaks to the other",
		Level: Stable, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Epochs: 2,
		Chat:   true,
		Faults: Faults{Crashes: 1}, Bound: 1e6,
	},
	{
		Name: "chattime", Description: "S11: outputs of the old primary, which lives on, come late",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 2,
		Chat: true, Time: 3,
		Faults: Faults{Depositions: 1, Skips: 1}, Bound: 1e6,
	},
	{
		Name: "notes", Description: "S6: the primary breaks a streaming call, and dies",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 2,
		Chat:   true,
		Faults: Faults{Crashes: 1, Aborts: 1, Barriers: 1}, Bound: 1e6,
	},
	{
		Name: "chatdeaf", Description: "R11: outputs to a source that a backup can't hear",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 2,
		Attaching: true, Chat: true,
		Faults: Faults{Crashes: 1, Partitions: 1}, Bound: 1e6,
	},
	{
		Name: "notes3", Description: "R12: notes that one backup knows, and the other doesn't",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 3,
		Chat:   true,
		Faults: Faults{Crashes: 2, Aborts: 1, Barriers: 1}, Bound: 1e6,
	},
	{
		Name: "notesjoin", Description: "S15: who joins has no handler for a streaming call that is open",
		Level: Reflected, Replicas: 2, Absent: 1, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Max: 8, Epochs: 2,
		Chat:   true,
		Faults: Faults{Crashes: 1, Aborts: 1, Barriers: 1}, Bound: 1e6,
	}, {
		Name: "handover", Description: "R14: a primary hands over; it, its successor, or a third one dies",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Max: 8, Epochs: 3,
		Faults: Faults{Crashes: 1, Handovers: 1}, Bound: 1e6,
	},
	{
		Name: "handoverback", Description: "R14: and back, in one incarnation",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 4,
		Faults: Faults{Crashes: 1, Handovers: 2}, Bound: 1e6,
	},
	{
		Name: "handoverstable", Description: "R14, R1b: at Stable, while streams are cut, and a source dies",
		Level: Stable, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Epochs: 3,
		Faults: Faults{Crashes: 1, ClientCrashes: 1, Resets: 1, Handovers: 1}, Bound: 1e6,
	},
	{
		Name: "handoverlost", Description: "R14, R8: somebody else is elected meanwhile, or evicted",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 4,
		Faults: Faults{Depositions: 1, Evictions: 1, Crashes: 1, Handovers: 1}, Bound: 1e6,
	},
	{
		Name: "handoverdeaf", Description: "R14, R11: of a session that a backup can't hear",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 3,
		Attaching: true,
		Faults:    Faults{Crashes: 1, Partitions: 1, Handovers: 1}, Bound: 1e6,
	},
	{
		Name: "handoverreads", Description: "R14, R10: what was accepted is read, though the former primary lives on",
		Level: Stable, Replicas: 2, Sources: 2, Calls: [2]int{0, 1}, Outstanding: 1, Reads: 1, Epochs: 2,
		Leaving: true,
		Faults:  Faults{Handovers: 1},
	},
	{
		Name: "handoverraise", Description: "R14, R1b: to the level Stable; then the successor and a source die",
		Level: Reflected, Replicas: 3, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 3,
		Raises: true,
		Faults: Faults{Crashes: 1, ClientCrashes: 1, Handovers: 1}, Bound: 1e6,
	},
	{
		Name: "handoverleave", Description: "R14: a primary hands over, and ends",
		Level: Reflected, Replicas: 3, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 3,
		Leaving: true,
		Faults:  Faults{Crashes: 1, ClientCrashes: 1, Handovers: 1}, Bound: 1e6,
	},
	{
		Name: "handoverjoin", Description: "R14, R13: while a replica joins",
		Level: Stable, Replicas: 3, Absent: 1, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Epochs: 3, Truncate: true,
		Faults: Faults{Crashes: 1, Handovers: 1}, Bound: 1e6,
	},
	{
		Name: "handoverchat", Description: "R14, S7: in the middle of a chat",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{2, 1}, Outstanding: 2, Max: 8, Epochs: 3,
		Chat:   true,
		Faults: Faults{Crashes: 1, Resets: 1, Handovers: 1}, Bound: 1e6,
	},
	{
		Name: "power", Description: "D3-D5: all die, and are started again, one by one, or one alone",
		Level: Stable, Replicas: 2, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Epochs: 3, Disks: true,
		Faults: Faults{Crashes: 3, Restarts: 3}, Bound: 1e6,
	},
	{
		Name: "power3", Description: "D3-D5: three replicas",
		Level: Stable, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Epochs: 2, Disks: true,
		Faults: Faults{Crashes: 3, Restarts: 2}, Bound: 1e6,
	},
	{
		Name: "powercuts", Description: "D1: the log on disk is cut, and below that is a state",
		Level: Stable, Replicas: 2, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Epochs: 3, Truncate: true,
		Disks:  true,
		Faults: Faults{Crashes: 3, Restarts: 2}, Bound: 1e6,
	},
	{
		Name: "powerlost", Description: "D4: one finds its disk empty",
		Level: Stable, Replicas: 2, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Epochs: 3, Disks: true,
		Faults: Faults{Crashes: 2, Restarts: 2, LostDisks: 1}, Bound: 1e6,
	},
	{
		Name: "powerjoin", Description: "D3: who has just joined is the one that comes back",
		Level: Stable, Replicas: 2, Absent: 1, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Epochs: 3, Disks: true,
		Faults: Faults{Crashes: 2, Restarts: 2}, Bound: 1e6,
	},
	{
		Name: "powerlow", Description: "D6, D7: below Stable, while the sources live",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Max: 8, Epochs: 3, Disks: true,
		Faults: Faults{Crashes: 2, Restarts: 2}, Bound: 1e6,
	},
	{
		Name: "powerlow2", Description: "D6: what only a dead source has sent, another one's reply depends on",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 3, Disks: true,
		Begin:  []string{"C1 calls", "RPC c1.1", "C2 calls", "RPC c2.1", "RPC c2.1", "C1 dies"},
		Faults: Faults{Crashes: 3, Restarts: 3, ClientCrashes: 1}, Bound: 1e6,
	},
	{
		Name: "powerold", Description: "D5, D6: an heir is elected while the primary lives",
		Level: Stable, Replicas: 2, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Epochs: 3, Disks: true,
		Faults: Faults{Crashes: 2, Restarts: 2, Depositions: 1}, Bound: 1e6,
	},
	{
		Name: "outside", Description: "N1, N2: a turn does something outside, and the primary dies, and its caller",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 2, Effects: true,
		Faults: Faults{Crashes: 1, ClientCrashes: 1},
	},
	{
		Name: "outside2", Description: "N2: what another caller sees depends on it",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 2}, Outstanding: 1, Max: 8, Epochs: 2,
		Effects: true,
		Faults:  Faults{Crashes: 1, ClientCrashes: 1}, Bound: 1e6,
	},
	{
		Name: "outside3", Description: "N1: two primaries die, and one backup knows what the first one has learnt",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 3, Effects: true,
		Faults: Faults{Crashes: 2}, Bound: 1e6,
	},
	{
		Name: "outsideold", Description: "N1, N2: the old primary lives on, and does it, too",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 3, Effects: true,
		Faults: Faults{Depositions: 2, Skips: 1}, Bound: 1e6,
	},
	{
		Name: "outsidestable", Description: "N1, N2 at Stable, while streams are cut, and what is executed is forgotten",
		Level: Stable, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Epochs: 3, Effects: true,
		Truncate: true,
		Faults:   Faults{Crashes: 1, Depositions: 1, Resets: 1}, Bound: 1e6,
	},
	{
		Name: "outsidedeaf", Description: "N2, R11: of a session that a backup can't hear",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 2, Effects: true,
		Attaching: true,
		Faults:    Faults{Crashes: 1, Partitions: 1}, Bound: 1e6,
	},
	{
		Name: "outsidereads", Description: "N2, R10: what is read depends on it",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{0, 1}, Outstanding: 1, Reads: 1, Max: 8, Epochs: 2,
		Effects: true,
		Faults:  Faults{Depositions: 1, Skips: 1}, Bound: 1e6,
	},
	{
		Name: "outsidepassive", Description: "N1, R15: a passive backup begins with the state between two turns",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 3, Effects: true,
		Passive: 2,
		Faults:  Faults{Crashes: 2, Pulls: 1}, Bound: 1e6,
	},
	{
		Name: "outsidejoin", Description: "N1, R13: a replica joins meanwhile",
		Level: Reflected, Replicas: 3, Absent: 1, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 3,
		Effects: true, Truncate: true,
		Faults: Faults{Crashes: 2}, Bound: 1e6,
	},
	{
		Name: "outsidepower", Description: "N1, N2, D3: all die, and are started again",
		Level: Stable, Replicas: 2, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Epochs: 3, Disks: true, Effects: true,
		Faults: Faults{Crashes: 3, Restarts: 3}, Bound: 1e6,
	},
	{
		Name: "outsidehandover", Description: "N2, R14: a primary hands over in the middle of such a turn, or before",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 3, Effects: true,
		Faults: Faults{Crashes: 1, Handovers: 1}, Bound: 1e6,
	},
	nested(
		Scope{Name: "nested", Description: "N1-N4: the calling group's primary dies, and the called one's",
			Sources: 1, Calls: [2]int{1}, Faults: Faults{Crashes: 1}},
		Scope{Calls: [2]int{0, 1}, Faults: Faults{Crashes: 1}}),
	nested(
		Scope{Name: "nestedclient", Description: "N2: what the called group answers depends on another client's call",
			Sources: 1, Calls: [2]int{1}, Faults: Faults{Crashes: 1}},
		Scope{Calls: [2]int{1, 1}, Faults: Faults{Crashes: 1}}),
	nested(
		Scope{Name: "nestedtwo", Description: "N3, N4: two calls, one after the other",
			Sources: 2, Calls: [2]int{1, 1}, Faults: Faults{Crashes: 1}},
		Scope{Calls: [2]int{0, 2}, Faults: Faults{Crashes: 1}}),
	nested(
		Scope{Name: "nesteddeaths", Description: "N2: who calls the calling group dies, too",
			Sources: 2, Calls: [2]int{1, 1}, Faults: Faults{Crashes: 1, ClientCrashes: 1}},
		Scope{Calls: [2]int{0, 2}}),
	nested(
		Scope{Name: "nestedold", Description: "N3: the calling group's old primary lives on",
			Sources: 2, Calls: [2]int{1, 1}, Faults: Faults{Depositions: 1, Skips: 1}},
		Scope{Calls: [2]int{0, 2}, Faults: Faults{Crashes: 1}}),
	nested(
		Scope{Name: "nestedlate", Description: "N1: a turn gives its call up, which may be executed",
			Sources: 2, Calls: [2]int{1, 1}, Faults: Faults{Crashes: 1, Timeouts: 1}},
		Scope{Calls: [2]int{0, 2}, Faults: Faults{Losses: 1}}),
	nested(
		Scope{Name: "nestedstable", Description: "N1-N4 at Stable: what is executed is forgotten, and the called group's old " +
			"primary lives on",
			Level: Stable, Sources: 1, Calls: [2]int{1}, Truncate: true, Faults: Faults{Crashes: 1}},
		Scope{Level: Stable, Calls: [2]int{1, 1}, Truncate: true, Faults: Faults{Depositions: 1}}),
	nested(
		Scope{Name: "nestedhandover", Description: "N3, R14: the calling group's primary hands over, and the called one's dies",
			Sources: 1, Calls: [2]int{2}, Faults: Faults{Handovers: 1}},
		Scope{Calls: [2]int{0, 1}, Faults: Faults{Crashes: 1}}),
	nested(
		Scope{Name: "nestedsecond", Description: "N3, N4: the second of two calls, when the first one has its outcome",
			Sources: 2, Calls: [2]int{1, 1}, Begin: calledOnce, Faults: Faults{Crashes: 1}},
		Scope{Calls: [2]int{0, 2}, Faults: Faults{Crashes: 1}}),
	nested(
		Scope{Name: "nestedsecondold", Description: "N3, N4: the same, while the calling group's old primary lives on",
			Sources: 2, Calls: [2]int{1, 1}, Begin: calledOnce, Faults: Faults{Depositions: 1}},
		Scope{Calls: [2]int{0, 2}, Faults: Faults{Crashes: 1}}),
	nested(
		Scope{Name: "nestedagain", Description: "N3: what another client has seen depends on a call that is made again",
			Sources: 2, Calls: [2]int{1, 1}, Begin: slices.Concat(calledOnce, calledTwice),
			Faults: Faults{Crashes: 1}},
		Scope{Calls: [2]int{1, 2}, Faults: Faults{Crashes: 1}}),
}
