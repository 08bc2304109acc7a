package node

import (
	"context"
	"time"
)

// A store that is full, or has revoked the right to write, still serves the reads that renew the
// primary lease. The group would seem healthy until it needs an election or an eviction.
const (
	// writeProbeInterval is long, because each probe passes through the store's log.
	writeProbeInterval = time.Minute
	// writeProbeRetry applies until a probe succeeds, and is also the timeout of each.
	writeProbeRetry = 5 * time.Second
)

// writeProbeLoop checks that the store accepts the group's writes, if it has a way to tell.
func (in *incarnation) writeProbeLoop() {
	store, canProbe := in.n.config.Store.(interface {
		ProbeWrite(context.Context) (ok bool, refusal error)
	})
	if !canProbe {
		return
	}

	for delay := writeProbeRetry; in.pause(delay) == nil; {
		ctx, cancel := context.WithTimeout(in.ctx, writeProbeRetry)
		ok, refusal := store.ProbeWrite(ctx)
		cancel()
		if ok {
			in.m.RecordStoreRefusal(refusal)
		}

		delay = writeProbeRetry
		if ok && refusal == nil {
			delay = writeProbeInterval
		}
	}
}
