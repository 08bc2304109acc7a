package simulation

import (
	"fmt"
	"time"
)

// negativeAccount is what a replica logs if it has freed memory that it had not charged.
const negativeAccount = "a memory account was negative; report this bug"

// awaitStreamMemory waits until no replica holds memory for streams, and records those that still
// do. All streams must have ended.
func (r *run) awaitStreamMemory() {
	until := r.elapsed() + streamMemoryTimeout
	for {
		r.streamMemory = nil
		for _, g := range r.groups {
			for i := range r.plan.Replicas {
				if bytes := g.cluster.Replica(i).Status().Memory.Streams; bytes != 0 {
					r.streamMemory = append(r.streamMemory, fmt.Sprintf("%s holds %d bytes", g.replicaHost(i), bytes))
				}
			}
		}
		if len(r.streamMemory) == 0 || r.elapsed() > until {
			return
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// streamMemoryTimeout covers the expiry of a crashed client's session, until which the replicas
// keep the outputs of its streams, and a passive backup's next checkpoint.
const streamMemoryTimeout = 3 * time.Minute

// checkMemory verifies that the replicas have freed exactly what they have charged.
func (v *verifier) checkMemory() {
	for _, held := range v.rec.StreamMemory {
		v.failf("memory: %s for streams after all have ended", held)
	}
	if v.rec.NegativeAccounts > 0 {
		v.failf("memory: a replica has freed more than it had charged")
	}
}
