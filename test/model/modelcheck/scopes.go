package modelcheck

import "slices"

// Scopes lists the configurations that "make explore" checks.
var Scopes = []Scope{
	{
		Name: "detached", Description: "a client is partitioned from a backup, and the primary crashes",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 2,
		Attaching: true,
		Faults:    Faults{Crashes: 1, Partitions: 1},
	},
	{
		Name: "detached2", Description: "a reply depends on a message of another, partitioned client",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 2,
		Attaching: true,
		Faults:    Faults{Crashes: 1, Partitions: 1},
	},
	{
		Name: "detached3", Description: "a session detaches twice, with a stream reset",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 2,
		Attaching: true,
		Faults:    Faults{Crashes: 1, Partitions: 2, Resets: 1},
	},
	{
		Name: "detached4", Description: "two takeovers while the client reaches only one backup",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 3,
		Attaching: true,
		Faults:    Faults{Crashes: 1, Partitions: 1, Depositions: 1}, Bound: 1e6,
	},
	{
		Name: "detached5", Description: "attachments across an epoch change",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 3,
		Attaching: true,
		Faults:    Faults{Crashes: 2, Partitions: 1}, Bound: 3e6,
	},
	{
		Name: "detached6", Description: "a new epoch starts while the client is partitioned from the backup",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 3,
		Attaching: true,
		Faults:    Faults{Crashes: 2, Partitions: 1},
		Begin: []string{"S3 is partitioned from C1", "S1 crashes", "S2 is elected", "S2→S3", "S3→S2", "S2→C1", "C1→S2",
			"C1→S2"},
	},
	{
		Name: "detached7", Description: "a session attaches at a joiner before or after it becomes in-sync",
		Level: Reflected, Replicas: 3, Absent: 1, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 2,
		Attaching: true,
		Faults:    Faults{Crashes: 1, Partitions: 1}, Bound: 1e6,
	},
	{
		Name: "nulls", Description: "the primary itself sends the backups the order of a crashed client's calls",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 1, Epochs: 2,
		Faults: Faults{Crashes: 1, ClientCrashes: 1, Resets: 1},
	},
	{
		Name: "again", Description: "a new primary inherits unstable entries, and crashes too",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 3,
		Faults: Faults{Crashes: 2},
	},
	{
		Name: "takeover", Description: "a client and the primary crash",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{2, 2}, Outstanding: 1, Max: 8, Epochs: 2,
		Faults: Faults{Crashes: 1, ClientCrashes: 1}, Bound: 1e6,
	},
	{
		Name: "takeover3", Description: "takeover with three replicas",
		Level: Reflected, Replicas: 3, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 2,
		Faults: Faults{Crashes: 1},
	},
	{
		Name: "replies", Description: "replies are lost and reordered",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 2,
		Faults: Faults{Crashes: 1, Losses: 1},
	},
	{
		Name: "headers", Description: "entries that overflow a header arrive after the reply",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Header: 1, Max: 8, Epochs: 2,
		Faults: Faults{Crashes: 1},
	},
	{
		Name: "streams1", Description: "a second call reflects the order of the first (FIG. 8)",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Max: 8, Epochs: 2,
		Faults: Faults{Crashes: 1, Resets: 2},
	},
	{
		Name: "clientcrash", Description: "a crashed client's messages arrive late, and at only some replicas",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 2,
		Faults: Faults{Crashes: 1, ClientCrashes: 1}, Bound: 1e6,
	},
	{
		Name: "reads", Description: "reads with a live deposed primary and a timed-out session",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{0, 1}, Outstanding: 1, Reads: 1, Max: 8, Epochs: 2,
		Faults: Faults{Depositions: 1, Skips: 1},
	},
	{
		Name: "readsstable", Description: "reads at Stable, where a takeover does not wait for sessions",
		Level: Stable, Replicas: 2, Sources: 2, Calls: [2]int{0, 1}, Outstanding: 1, Reads: 1, Epochs: 2,
		Faults: Faults{Depositions: 1},
	},
	{
		Name: "forward", Description: "a forwarding session fails with the primary, beside a client at Reflected",
		Level: Reflected, Sources: 2, Outstanding: 1, Forwarding: true, Relayed: 1,
		Replicas: 2, Calls: [2]int{1, 1}, Max: 8, Epochs: 2,
		Faults: Faults{Crashes: 1, ClientCrashes: 1},
	},
	{
		Name: "forwardagain", Description: "two takeovers skip a forwarding session",
		Level: Reflected, Sources: 1, Outstanding: 1, Forwarding: true, Relayed: 1,
		Replicas: 3, Calls: [2]int{1}, Max: 8, Epochs: 3,
		Faults: Faults{Crashes: 2},
	},
	{
		Name: "forwardreads", Description: "a forwarding session reads from a live deposed primary",
		Level: Reflected, Sources: 2, Outstanding: 1, Forwarding: true, Relayed: 1,
		Replicas: 2, Calls: [2]int{0, 1}, Reads: 1, Max: 8, Epochs: 2,
		Faults: Faults{Depositions: 1},
	},
	{
		Name: "forwardstable", Description: "reads at Stable, where calls do not wait for a forwarding session",
		Level: Stable, Sources: 2, Outstanding: 1, Forwarding: true, Relayed: 1,
		Replicas: 2, Calls: [2]int{0, 1}, Reads: 1, Epochs: 2,
		Faults: Faults{Depositions: 1},
	},
	{
		Name: "readsdetached", Description: "reads by a client that is partitioned from the new primary",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{0, 1}, Outstanding: 1, Reads: 1, Max: 8, Epochs: 2,
		Attaching: true,
		Faults:    Faults{Depositions: 1, Partitions: 1},
		Begin:     []string{"S2 is partitioned from C1"},
	},
	{
		Name: "skipped", Description: "a client misses the epoch that lost its reply",
		Level: Reflected, Replicas: 3, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 3,
		Faults: Faults{Crashes: 2, Skips: 1},
		Begin: []string{
			"C1 calls", "RPC c1.1", "RPC c1.1", "S1 crashes", "S2 is elected", "S2→S3", "S3→S2", "S2→C2", "C2→S2",
			"S2 times out C1",
			"S2→S3", "S3→S2", "S2→C2",
		},
	},
	{
		Name: "streams", Description: "stream resets drop reflected entries (FIG. 8)",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 2,
		Faults: Faults{Crashes: 1, Resets: 1},
	},
	{
		Name: "partition", Description: "a deposed primary keeps running, and a session times out",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Max: 8, Epochs: 3,
		Faults: Faults{Depositions: 2, Skips: 1}, Bound: 1e6,
	},
	{
		Name: "direct", Description: "the primary multicasts to its backups",
		Level: Direct, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Epochs: 3,
		Faults: Faults{Crashes: 2, ClientCrashes: 1, Resets: 1},
	},
	{
		Name: "stable1", Description: "two crashes at Stable, with one client",
		Level: Stable, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Epochs: 3,
		Faults: Faults{Crashes: 2, Resets: 1},
	},
	{
		Name: "fig9", Description: "a client crashes while reflecting, and the primary crashes",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{2, 1}, Outstanding: 2, Max: 8, Epochs: 2,
		Faults: Faults{Crashes: 1, ClientCrashes: 1, Losses: 1}, Bound: 1e6,
	},
	{
		Name: "stable", Description: "two replicas and a client crash at Stable",
		Level: Stable, Replicas: 3, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Epochs: 3,
		Faults: Faults{Crashes: 2, ClientCrashes: 1}, Bound: 1e6,
	},
	{
		Name: "stableold", Description: "a deposed primary keeps running at Stable",
		Level: Stable, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Epochs: 3,
		Faults: Faults{Crashes: 1, Depositions: 2, Resets: 1}, Bound: 1e6,
	},
	{
		Name: "evict", Description: "a live backup is evicted",
		Level: Stable, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Epochs: 3,
		Faults: Faults{Crashes: 1, Depositions: 1, Evictions: 1}, Bound: 1e6,
	},
	{
		Name: "oldstore", Description: "a restored etcd elects an evicted replica; the loss must be reported",
		Level: Stable, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Epochs: 3,
		Faults: Faults{Crashes: 2, Evictions: 1, Restores: 1}, Bound: 1e6,
		Begin: []string{"S1 evicts S3"},
	},
	{
		Name: "join", Description: "a replica joins while logs are compacted",
		Level: Stable, Replicas: 3, Absent: 1, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Epochs: 3, Truncate: true,
		Faults: Faults{Crashes: 2}, Bound: 1e6,
	},
	{
		Name: "joinagain", Description: "a join restarts in a new epoch after the joiner has acknowledged entries",
		Level: Stable, Replicas: 3, Absent: 1, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Epochs: 2,
		Faults: Faults{Crashes: 1}, Bound: 1e6,
		Begin: []string{"S3 joins with S1's snapshot", "C1 calls", "C1 calls", "RPC c1.1", "RPC c1.2"},
	},
	{
		Name: "joinlow", Description: "a replica joins below Stable",
		Level: Reflected, Replicas: 3, Absent: 1, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 3,
		Truncate: true,
		Faults:   Faults{Crashes: 2}, Bound: 1e6,
	},
	{
		Name: "relay", Description: "the primary crashes before it relays a request",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 2, Relayed: 1,
		Faults: Faults{Crashes: 1, ClientCrashes: 1, Resets: 1},
	},
	{
		Name: "relay3", Description: "two relayed clients and three replicas",
		Level: Reflected, Replicas: 3, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 3, Relayed: 2,
		Faults: Faults{Crashes: 2}, Bound: 1e6,
	},
	{
		Name: "relaystable", Description: "backups acknowledge relayed requests at Stable",
		Level: Stable, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 2, Relayed: 1,
		Faults: Faults{Crashes: 1, ClientCrashes: 1, Resets: 1},
	},
	{
		Name: "relaydetached", Description: "a relayed client is partitioned from a backup",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 2, Relayed: 1,
		Attaching: true,
		Faults:    Faults{Crashes: 1, Partitions: 1}, Bound: 1e6,
	},
	{
		Name: "relaychat", Description: "the inputs of a streaming call are relayed",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{2, 1}, Outstanding: 2, Max: 8, Epochs: 2, Relayed: 1,
		Chat:   true,
		Faults: Faults{Crashes: 1, Resets: 1}, Bound: 1e6,
	},
	{
		Name: "relaychatstable", Description: "relayed inputs produce outputs for another client at Stable",
		Level: Stable, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Epochs: 2, Relayed: 1,
		Chat:   true,
		Faults: Faults{Crashes: 1}, Bound: 1e6,
	},
	{
		Name: "passive", Description: "a passive backup pulls an unstable checkpoint, and the primary crashes",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 2, Passive: 1,
		Faults: Faults{Crashes: 1, ClientCrashes: 1, Pulls: 1},
	},
	{
		Name: "passivestale", Description: "a new epoch supersedes a pulled checkpoint",
		Level: Reflected, Replicas: 3, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 2, Passive: 1,
		Faults: Faults{Crashes: 1, ClientCrashes: 1, Pulls: 2},
		Begin: []string{"C1 calls", "RPC c1.1", "S3 receives S1's state", "S1 crashes", "C1 crashes",
			"lost: packets from C1 to S2", "lost: packets from C1 to S3"},
	},
	{
		Name: "passiveall", Description: "all backups are passive, and two primaries crash (FIG. 2)",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 3, Passive: 3,
		Faults: Faults{Crashes: 2, Pulls: 2}, Bound: 1e6,
	},
	{
		Name: "passivestable", Description: "passive backups at Stable, with a live deposed primary",
		Level: Stable, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Epochs: 3, Passive: 2, Truncate: true,
		Faults: Faults{Crashes: 1, Depositions: 1, Pulls: 2}, Bound: 1e6,
	},
	{
		Name: "chat", Description: "the primary crashes after acknowledging stream inputs",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{2, 1}, Outstanding: 2, Max: 8, Epochs: 2,
		Chat:   true,
		Faults: Faults{Crashes: 1, Resets: 1}, Bound: 1e6,
	},
	{
		Name: "chatstable", Description: "one client's input produces output for another at Stable",
		Level: Stable, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Epochs: 2,
		Chat:   true,
		Faults: Faults{Crashes: 1}, Bound: 1e6,
	},
	{
		Name: "chattime", Description: "outputs of a deposed primary arrive late",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 2,
		Chat: true, Time: 3,
		Faults: Faults{Depositions: 1, Skips: 1}, Bound: 1e6,
	},
	{
		Name: "control", Description: "the primary aborts a streaming call and crashes",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 2,
		Chat:   true,
		Faults: Faults{Crashes: 1, Aborts: 1, Barriers: 1}, Bound: 1e6,
	},
	{
		Name: "chatdetached", Description: "outputs to a client that is partitioned from a backup",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 2,
		Attaching: true, Chat: true,
		Faults: Faults{Crashes: 1, Partitions: 1}, Bound: 1e6,
	},
	{
		Name: "control3", Description: "control entries reach only one of two backups",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 3,
		Chat:   true,
		Faults: Faults{Crashes: 2, Aborts: 1, Barriers: 1}, Bound: 1e6,
	},
	{
		Name: "controljoin", Description: "a replica joins while a streaming call is open",
		Level: Reflected, Replicas: 2, Absent: 1, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Max: 8, Epochs: 2,
		Chat:   true,
		Faults: Faults{Crashes: 1, Aborts: 1, Barriers: 1}, Bound: 1e6,
	}, {
		Name: "handover", Description: "any one replica crashes during a handover",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Max: 8, Epochs: 3,
		Faults: Faults{Crashes: 1, Handovers: 1}, Bound: 1e6,
	},
	{
		Name: "handoverback", Description: "a handover, and another back to the same incarnation",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 4,
		Faults: Faults{Crashes: 1, Handovers: 2}, Bound: 1e6,
	},
	{
		Name: "handoverstable", Description: "a handover at Stable, with a stream reset and a client crash",
		Level: Stable, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Epochs: 3,
		Faults: Faults{Crashes: 1, ClientCrashes: 1, Resets: 1, Handovers: 1}, Bound: 1e6,
	},
	{
		Name: "handoverlost", Description: "an election or eviction races with a handover",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 4,
		Faults: Faults{Depositions: 1, Evictions: 1, Crashes: 1, Handovers: 1}, Bound: 1e6,
	},
	{
		Name: "handoverdetached", Description: "a handover while a client is partitioned from a backup",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 3,
		Attaching: true,
		Faults:    Faults{Crashes: 1, Partitions: 1, Handovers: 1}, Bound: 1e6,
	},
	{
		Name: "handoverreads", Description: "reads during a handover",
		Level: Stable, Replicas: 2, Sources: 2, Calls: [2]int{0, 1}, Outstanding: 1, Reads: 1, Epochs: 2,
		Leaving: true,
		Faults:  Faults{Handovers: 1},
	},
	{
		Name: "handoverraise", Description: "a handover raises the level; a replica and a client crash",
		Level: Reflected, Replicas: 3, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 3,
		Raises: true,
		Faults: Faults{Crashes: 1, ClientCrashes: 1, Handovers: 1}, Bound: 1e6,
	},
	{
		Name: "handoverleave", Description: "the primary stops after a handover",
		Level: Reflected, Replicas: 3, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 3,
		Leaving: true,
		Faults:  Faults{Crashes: 1, ClientCrashes: 1, Handovers: 1}, Bound: 1e6,
	},
	{
		Name: "handoverjoin", Description: "a handover while a replica joins",
		Level: Stable, Replicas: 3, Absent: 1, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Epochs: 3, Truncate: true,
		Faults: Faults{Crashes: 1, Handovers: 1}, Bound: 1e6,
	},
	{
		Name: "handoverchat", Description: "a handover during streaming calls",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{2, 1}, Outstanding: 2, Max: 8, Epochs: 3,
		Chat:   true,
		Faults: Faults{Crashes: 1, Resets: 1, Handovers: 1}, Bound: 1e6,
	},
	{
		Name: "power", Description: "all replicas crash, and some or all restart from disk",
		Level: Stable, Replicas: 2, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Epochs: 3, Disks: true,
		Faults: Faults{Crashes: 3, Restarts: 3}, Bound: 1e6,
	},
	{
		Name: "power3", Description: "restart from disk with three replicas",
		Level: Stable, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Epochs: 2, Disks: true,
		Faults: Faults{Crashes: 3, Restarts: 2}, Bound: 1e6,
	},
	{
		Name: "powercompact", Description: "restart from a checkpoint and a compacted log",
		Level: Stable, Replicas: 2, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Epochs: 3, Truncate: true,
		Disks:  true,
		Faults: Faults{Crashes: 3, Restarts: 2}, Bound: 1e6,
	},
	{
		Name: "powerlost", Description: "a replica restarts with an empty disk",
		Level: Stable, Replicas: 2, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Epochs: 3, Disks: true,
		Faults: Faults{Crashes: 2, Restarts: 2, LostDisks: 1}, Bound: 1e6,
	},
	{
		Name: "powerjoin", Description: "a replica restarts just after joining",
		Level: Stable, Replicas: 2, Absent: 1, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Epochs: 3, Disks: true,
		Faults: Faults{Crashes: 2, Restarts: 2}, Bound: 1e6,
	},
	{
		Name: "powerlow", Description: "restart from disk below Stable, with live clients",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{2}, Outstanding: 1, Max: 8, Epochs: 3, Disks: true,
		Faults: Faults{Crashes: 2, Restarts: 2}, Bound: 1e6,
	},
	{
		Name: "powerlow2", Description: "restart from disk when a reply depends on a crashed client's message",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1, Max: 8, Epochs: 3, Disks: true,
		Begin:  []string{"C1 calls", "RPC c1.1", "C2 calls", "RPC c2.1", "RPC c2.1", "C1 crashes"},
		Faults: Faults{Crashes: 3, Restarts: 3, ClientCrashes: 1}, Bound: 1e6,
	},
	{
		Name: "powerold", Description: "a recovered replica is elected while the primary is alive",
		Level: Stable, Replicas: 2, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Epochs: 3, Disks: true,
		Faults: Faults{Crashes: 2, Restarts: 2, Depositions: 1}, Bound: 1e6,
	},
	{
		Name: "effect", Description: "the primary and the client crash around a side effect",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 2, Effects: true,
		Faults: Faults{Crashes: 1, ClientCrashes: 1},
	},
	{
		Name: "effect2", Description: "another client's reply depends on an effect result",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 2}, Outstanding: 1, Max: 8, Epochs: 2,
		Effects: true,
		Faults:  Faults{Crashes: 1, ClientCrashes: 1}, Bound: 1e6,
	},
	{
		Name: "effect3", Description: "two primaries crash, and only one backup has the effect result",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 3, Effects: true,
		Faults: Faults{Crashes: 2}, Bound: 1e6,
	},
	{
		Name: "effectold", Description: "a deposed primary also runs the side effect",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 3, Effects: true,
		Faults: Faults{Depositions: 2, Skips: 1}, Bound: 1e6,
	},
	{
		Name: "effectstable", Description: "side effects at Stable, with a stream reset and compaction",
		Level: Stable, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Epochs: 3, Effects: true,
		Truncate: true,
		Faults:   Faults{Crashes: 1, Depositions: 1, Resets: 1}, Bound: 1e6,
	},
	{
		Name: "effectdetached", Description: "a side effect for a client that is partitioned from a backup",
		Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Max: 8, Epochs: 2, Effects: true,
		Attaching: true,
		Faults:    Faults{Crashes: 1, Partitions: 1}, Bound: 1e6,
	},
	{
		Name: "effectreads", Description: "a read depends on an effect result",
		Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{0, 1}, Outstanding: 1, Reads: 1, Max: 8, Epochs: 2,
		Effects: true,
		Faults:  Faults{Depositions: 1, Skips: 1}, Bound: 1e6,
	},
	{
		Name: "effectpassive", Description: "passive backups pull checkpoints around a side effect",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 3, Effects: true,
		Passive: 2,
		Faults:  Faults{Crashes: 2, Pulls: 1}, Bound: 1e6,
	},
	{
		Name: "effectjoin", Description: "a replica joins during a side effect",
		Level: Reflected, Replicas: 3, Absent: 1, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 3,
		Effects: true, Truncate: true,
		Faults: Faults{Crashes: 2}, Bound: 1e6,
	},
	{
		Name: "effectpower", Description: "all replicas restart from disk around a side effect",
		Level: Stable, Replicas: 2, Sources: 1, Calls: [2]int{1}, Outstanding: 1, Epochs: 3, Disks: true, Effects: true,
		Faults: Faults{Crashes: 3, Restarts: 3}, Bound: 1e6,
	},
	{
		Name: "effecthandover", Description: "a handover before or during a side effect",
		Level: Reflected, Replicas: 3, Sources: 1, Calls: [2]int{2}, Outstanding: 2, Max: 8, Epochs: 3, Effects: true,
		Faults: Faults{Crashes: 1, Handovers: 1}, Bound: 1e6,
	},
	nested(
		Scope{Name: "nested", Description: "the primaries of the calling and the called group crash",
			Sources: 1, Calls: [2]int{1}, Faults: Faults{Crashes: 1}},
		Scope{Calls: [2]int{0, 1}, Faults: Faults{Crashes: 1}}),
	nested(
		Scope{Name: "nestedclient", Description: "a nested call's result depends on another client's call",
			Sources: 1, Calls: [2]int{1}, Faults: Faults{Crashes: 1}},
		Scope{Calls: [2]int{1, 1}, Faults: Faults{Crashes: 1}}),
	nested(
		Scope{Name: "nestedtwo", Description: "two sequential nested calls",
			Sources: 2, Calls: [2]int{1, 1}, Faults: Faults{Crashes: 1}},
		Scope{Calls: [2]int{0, 2}, Faults: Faults{Crashes: 1}}),
	nested(
		Scope{Name: "nestedcrash", Description: "the calling group's primary and its client crash",
			Sources: 2, Calls: [2]int{1, 1}, Faults: Faults{Crashes: 1, ClientCrashes: 1}},
		Scope{Calls: [2]int{0, 2}}),
	nested(
		Scope{Name: "nestedold", Description: "the calling group's deposed primary keeps running",
			Sources: 2, Calls: [2]int{1, 1}, Faults: Faults{Depositions: 1, Skips: 1}},
		Scope{Calls: [2]int{0, 2}, Faults: Faults{Crashes: 1}}),
	nested(
		Scope{Name: "nestedlate", Description: "a nested call times out, but may still execute",
			Sources: 2, Calls: [2]int{1, 1}, Faults: Faults{Crashes: 1, Timeouts: 1}},
		Scope{Calls: [2]int{0, 2}, Faults: Faults{Losses: 1}}),
	nested(
		Scope{Name: "nestedstable", Description: "nested calls at Stable, with compaction and a deposed callee",
			Level: Stable, Sources: 1, Calls: [2]int{1}, Truncate: true, Faults: Faults{Crashes: 1}},
		Scope{Level: Stable, Calls: [2]int{1, 1}, Truncate: true, Faults: Faults{Depositions: 1}}),
	nested(
		Scope{Name: "nestedhandover", Description: "the calling primary hands over, and the called one crashes",
			Sources: 1, Calls: [2]int{2}, Faults: Faults{Handovers: 1}},
		Scope{Calls: [2]int{0, 1}, Faults: Faults{Crashes: 1}}),
	nested(
		Scope{Name: "nestedsecond", Description: "crashes during the second nested call",
			Sources: 2, Calls: [2]int{1, 1}, Begin: calledOnce, Faults: Faults{Crashes: 1}},
		Scope{Calls: [2]int{0, 2}, Faults: Faults{Crashes: 1}}),
	nested(
		Scope{Name: "nestedsecondold", Description: "the calling primary is deposed during the second call",
			Sources: 2, Calls: [2]int{1, 1}, Begin: calledOnce, Faults: Faults{Depositions: 1}},
		Scope{Calls: [2]int{0, 2}, Faults: Faults{Crashes: 1}}),
	nested(
		Scope{Name: "nestedagain", Description: "a nested call is retried after another client observed it",
			Sources: 2, Calls: [2]int{1, 1}, Begin: slices.Concat(calledOnce, calledTwice),
			Faults: Faults{Crashes: 1}},
		Scope{Calls: [2]int{1, 2}, Faults: Faults{Crashes: 1}}),
}
