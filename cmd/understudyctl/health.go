package main

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/replica"
)

// health summarizes a group's status.
type health string

const (
	healthy     health = "healthy"
	degraded    health = "degraded"
	unknown     health = "unknown"     // the replicas could not be queried
	unavailable health = "unavailable" // there is no primary
)

// err returns the error that selects the exit code for h.
func (h health) err() error {
	switch h {
	case healthy:
		return nil
	case unavailable:
		return errNoPrimary
	}
	return errDegraded
}

// assess derives the group's health and history from the statuses of its replicas.
//
// A rollout waits for a healthy group, so trouble whose repair is a rollout must not count here.
// serviceNotices reports it instead.
func (s *groupStatus) assess() {
	// Start with what the replica in the latest epoch reports. Each problem degrades the health.
	s.Health = healthy
	if newest := s.newest(); newest == nil {
		s.Health = unknown
	} else {
		// Events is the history of failovers and of the in-sync set. Expected names the replicas
		// that have been in-sync, and have been neither replaced nor forgotten.
		s.Events = newest.Events
		s.Expected = len(newest.Expected)
		s.addMissing(newest.Expected)
		s.assessSlots(newest.Shard)
		// Slow lists the in-sync replicas that delay the group although they have not failed.
		for _, slow := range newest.Slow {
			s.addProblem(describeSlow(slow, newest.Primary))
		}
		// The primary sets Unreachable to a sentence if clients report that they cannot reach it.
		if newest.Unreachable != "" {
			s.addProblem(newest.Unreachable)
		}
	}
	if !s.HasPrimary {
		s.Health = unavailable
	}

	// Add the problems of the single replicas.
	slices.SortFunc(s.Replicas, func(a, b replicaStatus) int { return cmp.Compare(a.Name, b.Name) })
	// Set Retained, which the steps below read, for the failed replicas that the primary keeps in
	// the in-sync set. etcd alone does not tell those from healthy ones.
	s.markRetained()
	s.countInSync()
	for i, r := range s.Replicas {
		problem := s.problemOf(r)
		s.Replicas[i].Ready = problem == ""
		if problem != "" {
			s.addProblem(problem)
		}
		// The replica has refused a renewed certificate, or others would reject the one in use. It
		// may still be ready, but could not rejoin after a restart.
		if r.Status != nil && r.Status.Certificate != nil && r.Status.Certificate.Error != "" {
			s.addProblem(fmt.Sprintf("%s has unusable certificates; replace them before it restarts: %s",
				r.Name, r.Status.Certificate.Error))
		}
	}
	s.assessStore()

	// Ready implies that Status is set. Ineligible is why a replica may not become primary.
	canTakeOver := func(r replicaStatus) bool {
		return r.Ready && r.Status.Role == replica.RoleBackup && r.Status.Ineligible == ""
	}
	// If no replica has answered, nothing is known about the backups. A development group may run
	// alone.
	if s.Health != unknown && !s.Development && !slices.ContainsFunc(s.Replicas, canTakeOver) {
		s.addProblem("no backup is ready to take over")
	}
}

// assessStore adds one problem for each reason why replicas cannot use the store. They usually all
// have the same one.
func (s *groupStatus) assessStore() {
	affected := map[string][]string{} // the names of the replicas, by reason
	for _, r := range s.Replicas {
		if r.Status != nil && r.Status.StoreOutage != "" {
			affected[r.Status.StoreOutage] = append(affected[r.Status.StoreOutage], r.Name)
		}
	}

	for _, reason := range slices.Sorted(maps.Keys(affected)) {
		subject := joinWords(affected[reason], "and")
		if len(affected[reason]) > 1 {
			subject = "each of " + subject
		}
		// Without the store (etcd), the group can neither fail over nor evict or admit a replica,
		// so a restart could block calls until the store is back.
		s.addProblem(fmt.Sprintf("%s is unsafe to restart: %s", subject, reason))
	}
}

// describeAwaited explains the effect of a silent member on the calls of a primary.
func describeAwaited(r replicaStatus, primary *replica.Status) string {
	wait := fmt.Sprintf("for about %v, until the primary evicts it", primary.FailureTimeout)
	if primary.StoreOutage != "" {
		wait = "until the store is repaired"
	}
	return fmt.Sprintf("%s does not respond; if it has failed, calls may wait %s; otherwise check the way to its "+
		"peer port (%s)", r.Name, wait, r.StatusError)
}

func describeSlow(m replica.SlowMember, primary string) string {
	took := m.Latency.Round(time.Millisecond)
	if m.Cause == "disk" {
		return fmt.Sprintf("%s is slow: a write to its disk takes %v", m.Name, took)
	}
	if m.Name == primary {
		return fmt.Sprintf("the primary %s is slow: it takes %v to answer its backups; check its network and CPU, "+
			"or run understudyctl handover", m.Name, took)
	}
	return fmt.Sprintf("%s is slow: a round trip from the primary takes %v; check its network and CPU", m.Name, took)
}

// stuckMoveTimeout is how long a slot may be ceded before its group counts as degraded. The
// alert UnderstudySlotUnavailable has the same threshold.
const stuckMoveTimeout = 10 * time.Second

// assessSlots adds the problems of a shard: a move that is stuck, and slots that it does not serve.
// A slot of keys is ceded once the shard has handed it to another group, and calls for it wait
// until that group has installed it. shard is nil if the service is not sharded.
func (s *groupStatus) assessSlots(shard *replica.ShardStatus) {
	s.Shard = shard
	if shard == nil {
		return
	}
	if shard.CededFor > stuckMoveTimeout {
		s.addProblem(fmt.Sprintf("a move of %s has not finished in %v; see understudyctl shards list and, "+
			"if no mover is running, complete it with understudyctl shards move",
			count(shard.Ceded, "slot", "slots"), shard.CededFor.Round(time.Second)))
	}
	// A restored or recovered shard may have given away slots since the state that it now has, so
	// it serves none of them until an operator has confirmed that they are its own.
	if shard.Suspended > 0 {
		s.addProblem(fmt.Sprintf("%s suspended after a restore or recovery; see understudyctl shards adopt",
			count(shard.Suspended, "slot is", "slots are")))
	}
}

func (s *groupStatus) addProblem(text string) {
	s.Problems = append(s.Problems, text)
	if s.Health == healthy {
		s.Health = degraded
	}
}

// expect raises the expected number of replicas to n, and adds a problem if fewer are available.
// The flag --expect supplies n.
func (s *groupStatus) expect(n int) {
	s.Expected = max(s.Expected, n)
	if s.Available < n {
		s.addProblem(fmt.Sprintf("fewer than %s in-sync", count(n, "replica is", "replicas are")))
	}
}

// newest returns a status from the latest epoch, preferably the primary's, or nil if there is none.
func (s *groupStatus) newest() (newest *replica.Status) {
	for _, r := range s.Replicas {
		st := r.Status
		if st == nil {
			continue
		}

		isNewer := newest == nil || st.Epoch > newest.Epoch
		isItsPrimary := !isNewer && st.Epoch == newest.Epoch && st.Role == replica.RolePrimary
		if isNewer || isItsPrimary {
			newest = st
		}
	}
	return newest
}

// addMissing adds the expected replicas that etcd no longer lists.
func (s *groupStatus) addMissing(expected []string) {
	for _, name := range expected {
		if !slices.ContainsFunc(s.Replicas, func(r replicaStatus) bool { return r.Name == name }) {
			// The entry has no Status, so problemOf reports its StatusError.
			s.Replicas = append(s.Replicas, replicaStatus{Name: name,
				StatusError: describeMissing(name)})
		}
	}
}

// describeMissing returns the problem of a replica that the group expects, but no longer has.
func describeMissing(name string) string {
	return name + " is missing: restart it, replace it, or run understudyctl forget"
}

// countInSync sets Available, and raises Expected to the size of the in-sync set.
func (s *groupStatus) countInSync() {
	// While etcd refuses writes, it still lists a replica that has died as in-sync, so do not count
	// one that is silent. If no replica answers, however, it is more likely that this command
	// cannot reach them.
	hasAnswer := s.newest() != nil
	members := 0
	for _, r := range s.Replicas {
		if r.InSync {
			members++
		}
		seemsDead := r.Status == nil && hasAnswer
		if r.isRequired() && !seemsDead {
			s.Available++
		}
	}
	s.Expected = max(s.Expected, members)
}

// isRequired reports whether writes wait for the replica: it is in-sync, its process is still
// registered, and the primary does not report it as failed. It need not have answered this command.
func (r replicaStatus) isRequired() bool { return r.InSync && !r.Gone && !r.Retained }

// countRequired returns the number of replicas that count toward MinInSync, the minimum without
// which the primary refuses writes.
func (s *groupStatus) countRequired() (n int) {
	for _, r := range s.Replicas {
		if r.isRequired() {
			n++
		}
	}
	return n
}

// problemOf returns why a replica is not ready, or "". A retained replica is one that the primary
// reports as failed, but keeps in the in-sync set to satisfy MinInSync. That case comes first,
// because such a replica is usually silent too, and needs its own remedy.
func (s *groupStatus) problemOf(r replicaStatus) string {
	switch st := r.Status; {
	case r.Retained:
		return r.Name + " is retained for MinInSync: reconnect it, restart it with its directory, or add a replica"
	case st == nil:
		return s.describeSilent(r)
	case st.NotReadyReason != "":
		return r.Name + " is not ready: " + st.NotReadyReason
	// The replica considers itself ready, but etcd decides. With Gone, the process that was in-sync
	// has ended, and the answer is from a new one with its name.
	case !r.InSync || r.Gone:
		return r.Name + " is not ready: it is not in-sync"
	case st.Role == replica.RolePrimary && s.countRequired() < st.MinInSync:
		// Replica.Ready ignores MinInSync, so that an orchestrator starts the other replicas.
		return fmt.Sprintf("%s is not ready: it refuses writes until %d replicas are in-sync", r.Name, st.MinInSync)
	}
	return ""
}

// describeSilent returns the problem of a replica that has not answered the request for its status.
func (s *groupStatus) describeSilent(r replicaStatus) string {
	newest := s.newest()
	// Without any answer, there is no group status to compare with. Without PeerAddr, the replica
	// is missing or gone, which its StatusError already says.
	switch {
	case newest == nil || r.PeerAddr == "": // the error has all that is known
		return r.StatusError
	case r.isRequired() && newest.Role == replica.RolePrimary: // the primary still waits for it
		return describeAwaited(r, newest)
	case !r.InSync && slices.Contains(newest.Expected, r.Name):
		// The group has evicted it. Its registration lasts some seconds longer, which changes
		// nothing for the operator.
		return describeMissing(r.Name)
	}
	return fmt.Sprintf("%s does not respond; check that it runs, and the way to its peer port (%s)",
		r.Name, r.StatusError)
}
