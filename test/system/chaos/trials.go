//go:build linux

package chaos

import (
	"cmp"
	"slices"
	"time"
)

// The hosts of a network trial. P is the primary when the fault begins.
const (
	hostP, hostB, hostC = "a", "b", "c"
	hostEtcd            = "etcd1"

	hostGo     = "go"     // writes
	hostReader = "reader" // makes read-only calls
	hostFanOut = "fanout" // writes with transport.WithFanOut
	hostStock  = "stock"  // writes without the library, to each replica in turn
)

var (
	trialReplicas  = []string{hostP, hostB, hostC}
	trialClients   = []string{hostGo, hostReader, hostFanOut, hostStock}
	libraryClients = []string{hostGo, hostReader, hostFanOut}
)

// A Trial is one scripted fault in a group of three replicas at Stable with MinInSync 2.
//
// Each client must be served within its maxPause although the fault lasts, unless it is listed in
// blocked. primary_blocked_clients.go in package member gives the reason for each such exception.
type Trial struct {
	Name         string
	QuorumCommit bool // the group has quorum commit; the caller of Run may set it

	inject   func(*trialRun) // starts the fault, and may keep it up until trialRun.holding is false
	blocked  []string        // clients that need not be served; a status must then give a reason
	reported bool            // a status must report the fault although the group serves
	onlyB    bool            // C is never-primary

	maxLibraryPause time.Duration // if not 0, it replaces maxPause for the library's clients
}

// Packet matches in the syntax of nft(8).
const (
	largePackets = "meta length gt 1400"
	percent      = "numgen random mod 100 lt "
)

// Trials lists the network trials.
var Trials = []Trial{
	{Name: "idle", inject: func(*trialRun) {}},

	{Name: "primary-dies", inject: func(r *trialRun) { r.reboot(hostP, 5*time.Second, false) }},
	{Name: "backup-dies", inject: func(r *trialRun) { r.reboot(hostB, 5*time.Second, false) }},
	{Name: "primary-new-address", inject: func(r *trialRun) { r.reboot(hostP, 5*time.Second, true) }},
	{Name: "backup-new-address", inject: func(r *trialRun) { r.reboot(hostB, 5*time.Second, true) }},
	// The clients' connections to the only possible successor are half-open.
	{Name: "reboot-then-isolate", onlyB: true, inject: func(r *trialRun) {
		r.reboot(hostB, time.Second, false)
		r.awaitHealthy()
		r.restartHold()
		r.isolate(hostP, "")
	}},

	{Name: "primary-isolated", inject: func(r *trialRun) { r.isolate(hostP, "") }},
	{Name: "primary-deaf", inject: func(r *trialRun) { r.drop("", hostP, "") }},
	{Name: "primary-mute", inject: func(r *trialRun) { r.drop(hostP, "", "") }},
	{Name: "backup-deaf", inject: func(r *trialRun) { r.drop("", hostB, "") }},
	{Name: "backup-to-client", inject: func(r *trialRun) { r.drop(hostB, hostFanOut, "") }},
	{Name: "primary-to-backups", inject: func(r *trialRun) {
		r.drop(hostP, hostB, "")
		r.drop(hostP, hostC, "")
	}},
	{Name: "primary-x-one-backup", inject: func(r *trialRun) { r.cut(hostP, hostB) }},
	{Name: "primary-x-backups", inject: func(r *trialRun) { r.cut(hostP, hostB, hostC) }},
	{Name: "primary-x-etcd", inject: func(r *trialRun) { r.cut(hostP, hostEtcd) }},
	{Name: "primary-x-etcd-and-backup", inject: func(r *trialRun) { r.cut(hostP, hostEtcd, hostB) }},
	{Name: "primary-x-clients", inject: func(r *trialRun) { r.cut(hostP, trialClients...) }},
	{Name: "primary-x-etcd-and-clients", inject: func(r *trialRun) {
		r.cut(hostP, slices.Concat(trialClients, []string{hostEtcd})...)
	}},
	{Name: "primary-x-one-client", blocked: []string{hostGo}, inject: func(r *trialRun) { r.cut(hostP, hostGo) }},
	{Name: "client-with-primary", blocked: []string{hostGo}, inject: func(r *trialRun) {
		r.cut(hostP, hostB, hostC, hostEtcd)
		r.cut(hostGo, hostB, hostC, hostEtcd)
	}},
	{Name: "replicas-apart", blocked: trialClients, inject: func(r *trialRun) {
		r.cut(hostP, hostB, hostC)
		r.cut(hostB, hostC)
	}},
	{Name: "etcd-and-backup-isolated", blocked: trialClients, inject: func(r *trialRun) {
		r.isolate(hostEtcd, "")
		r.isolate(hostB, "")
	}},

	// A new connection takes about 1 s, and a handover would take over 2 s.
	{Name: "dead-connections", maxLibraryPause: 2 * time.Second, inject: (*trialRun).dropConnections},
	{Name: "primary-stopped", inject: func(r *trialRun) { r.suspend(hostP, 3*time.Second) }},
	{Name: "backup-stopped", inject: func(r *trialRun) { r.suspend(hostB, 3*time.Second) }},

	{Name: "loss-1", inject: func(r *trialRun) { r.drop("", "", percent+"1") }},
	{Name: "loss-2", inject: func(r *trialRun) { r.drop("", "", percent+"2") }},
	{Name: "loss-5", inject: func(r *trialRun) { r.drop("", "", percent+"5") }},
	{Name: "loss-5-one-backup", inject: func(r *trialRun) { r.isolate(hostB, percent+"5") }},
	{Name: "mtu-backup", inject: func(r *trialRun) { r.isolate(hostB, largePackets) }},
	{Name: "mtu-primary", inject: func(r *trialRun) { r.isolate(hostP, largePackets) }},
	{Name: "flap-backup", inject: func(r *trialRun) { r.flap(hostB, time.Second, 2*time.Second) }},
	{Name: "flap-primary", inject: func(r *trialRun) { r.flap(hostP, time.Second, 2*time.Second) }},
	{Name: "flap-primary-short", inject: func(r *trialRun) { r.flap(hostP, 300*time.Millisecond, time.Second) }},

	{Name: "slow-cpu-backup", inject: func(r *trialRun) { r.starve(hostB) }},
	{Name: "slow-cpu-primary", inject: func(r *trialRun) { r.starve(hostP) }},
	{Name: "slow-disk-backup", reported: true, inject: func(r *trialRun) { r.slowDisk(hostB) }},
	{Name: "slow-disk-primary", reported: true, inject: func(r *trialRun) { r.slowDisk(hostP) }},
}

// maxPause returns the longest time for which a client may go without a successful call.
func (t Trial) maxPause(client string) time.Duration {
	if client == hostStock {
		return 15 * time.Second
	}
	return cmp.Or(t.maxLibraryPause, 5*time.Second)
}
