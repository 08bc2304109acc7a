package node

import (
	"context"
	"time"
)

// A store that is full or corrupt, or that denies the right to write, still serves the reads that
// renew the primary lease. The group would seem healthy until it needs an election or an eviction.
const (
	// writeProbeInterval is long, because each probe passes through the store's log.
	writeProbeInterval = time.Minute
	// minWriteProbeInterval applies until a probe succeeds, and limits the probes that requests for
	// the status cause. It is also the timeout of each attempt.
	minWriteProbeInterval = 5 * time.Second
	// writeProbeWaitTimeout limits how long a request for the status waits for a probe.
	writeProbeWaitTimeout = time.Second
)

// A writeProber is a store that can tell whether it would accept the group's writes.
type writeProber interface {
	// ProbeWrite reads, and then tries a write that changes nothing. It returns the write's error
	// as refusal. ok is false if the store cannot tell, as when the read has failed.
	ProbeWrite(context.Context) (ok bool, refusal error)
}

// probeWrites is like store.ProbeWrite, but reports only a refusal that occurs twice in a row. The
// store's leader may have failed between the first read and its write.
func probeWrites(ctx context.Context, store writeProber) (ok bool, refusal error) {
	attempt := func() (ok bool, refusal error) {
		ctx, cancel := context.WithTimeout(ctx, minWriteProbeInterval)
		defer cancel()
		return store.ProbeWrite(ctx)
	}

	ok, refusal = attempt()
	if refusal != nil {
		ok, refusal = attempt()
	}
	return ok && ctx.Err() == nil, refusal // a write that ctx has interrupted is no refusal
}

// A dueProbe is the next probe of the store, which may be requested early.
type dueProbe struct {
	request func()          // starts it now; it may be called repeatedly
	done    <-chan struct{} // closed once its result is in the status
}

// writeProbeLoop checks that the store accepts the group's writes, if it has a way to tell.
func (in *incarnation) writeProbeLoop() {
	store, canProbe := in.n.config.Store.(writeProber)
	if !canProbe {
		return
	}

	// While the store is writable, probe it rarely, or when a status request asks for that. After a
	// failure, probe it often, but not on request, or each status would be slow throughout an
	// outage.
	isWritable := in.probeWhenDue(store, minWriteProbeInterval)
	for in.pause(minWriteProbeInterval) == nil { // sleeps, and fails once the incarnation has ended
		if isWritable {
			// The pause above has used up a part of the interval, and no request can shorten it.
			isWritable = in.probeWhenDue(store, writeProbeInterval-minWriteProbeInterval)
		} else {
			isWritable = in.probeStore(store)
		}
	}
}

// probeWhenDue calls probeStore after delay, or as soon as RefreshWriteProbe asks for it. For that
// it publishes in.dueProbe, whose request ends the wait, and whose done is closed after the probe.
func (in *incarnation) probeWhenDue(store writeProber, delay time.Duration) (isWritable bool) {
	wait, request := context.WithTimeout(in.ctx, delay)
	defer request()
	done := make(chan struct{})
	defer close(done)
	in.dueProbe.Store(&dueProbe{request, done})
	defer in.dueProbe.Store(nil)

	<-wait.Done()
	return in.ctx.Err() == nil && in.probeStore(store)
}

// probeStore records whether the store refuses writes, and reports whether it has accepted one.
func (in *incarnation) probeStore(store writeProber) (isWritable bool) {
	ok, refusal := probeWrites(in.ctx, store)
	if ok {
		in.m.RecordStoreRefusal(refusal)
	}
	return ok && refusal == nil
}

// RefreshWriteProbe probes the store now, unless the last probe is recent or has failed. It waits
// briefly for the result, so that an operator does not restart a replica on an outdated one.
func (n *Node) RefreshWriteProbe(ctx context.Context) {
	in := n.current()
	if in == nil { // the replica has not started to join a group
		return
	}
	probe := in.dueProbe.Load()
	if probe == nil { // set only while probeWhenDue runs
		return
	}

	probe.request()
	select {
	case <-probe.done:
	case <-time.After(writeProbeWaitTimeout):
	case <-ctx.Done():
	}
}
