package member

import (
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// protocol returns the protocol in the group's record, which every replica must support, or 0
// before the member has a group. It changes between epochs, or before Primary.Activate.
//
// Each replica learns of a change at another moment, so what an entry does must not depend on it;
// see executor.Machine.Protocol.
func (cm *common) protocol() uint32 { return cm.groupProtocol.Load() }

// clientProtocol returns the client protocol that belongs to protocol.
func (cm *common) clientProtocol() uint32 { return wire.ClientProtocolOf(cm.protocol()) }

// adoptProtocol sets the group's protocol version, as reported by its record in etcd or by a
// primary's start of an epoch. Either report may be outdated, so a replica with a state never
// lowers the version.
func (m *State) adoptProtocol(protocol uint32) {
	// Without a state, the current value may be that of a group that has since been replaced. If
	// this replica kept it, it would later activate a protocol that no operator has finalized.
	hasState := m.group != 0
	earlier := m.protocol()
	if hasState && protocol <= earlier {
		return
	}
	m.groupProtocol.Store(protocol)

	// From RecordProtocol on, clients must mark the calls that come from tasks. They learn that
	// only from the Welcome of a new session stream (see embeddedKeys), so make them reconnect. A
	// client never forgets it, so a lagging replica cannot undo that. A call that begins before the
	// reconnection has no mark.
	if earlier < format.RecordProtocol && protocol >= format.RecordProtocol {
		for cs := range m.clients.attached {
			if cs.bound { // the stream has had its Welcome; any other will get the new version
				cs.out.cancel(errNewProtocol)
			}
		}
	}
}

var errNewProtocol = status.Error(codes.Unavailable, "replica: the group has a new protocol; the client must reconnect")

// embeddedKeys returns the metadata keys that clients must embed in their requests.
func (cm *common) embeddedKeys() []string {
	if cm.protocol() >= format.RecordProtocol {
		return cm.Metadata
	}

	// The next primary may have an earlier build, which denies a request with the mark of a task.
	return slices.DeleteFunc(slices.Clone(cm.Metadata), func(key string) bool { return key == wire.TaskKey })
}

// activateProtocol logs the group's protocol, unless the log has it. Every new primary does so,
// because its predecessor may have failed between the change of the record and the entry. It
// unlocks mu meanwhile.
func (pr *Primary) activateProtocol() error {
	protocol := pr.start.GetProtocol()

	pr.m.mu.Unlock()
	err := pr.m.Executor.Activate(pr.Ctx, protocol)
	pr.m.mu.Lock()

	if pr.isOver() {
		return ErrNotPrimary
	}
	return err
}

// Activate is like activateProtocol for a serving primary that has raised the protocol in the
// group's record. It returns once the entry is stable.
func (pr *Primary) Activate(protocol uint32) error {
	m := pr.m
	m.mu.Lock()
	m.adoptProtocol(protocol)
	pr.start = proto.CloneOf(pr.start) // the streams may be marshalling the original
	pr.start.Protocol = m.protocol()
	pr.start.ClientProtocol = m.clientProtocol()
	err := pr.activateProtocol()
	last := pr.state.Last()
	m.mu.Unlock()

	if err != nil {
		return err
	}
	return pr.AwaitStable(pr.Ctx, last)
}

// CheckClientProtocol rejects a client that does not support the group's client protocol, given the
// newest version that it supports.
func (cm *common) CheckClientProtocol(newest uint32) error {
	active := cm.clientProtocol()
	if active == 0 || wire.Supports(newest, active) {
		return nil
	}
	return errUnsupported("the client", "client protocol", newest, active)
}

// checkBackupProtocol rejects a backup that cannot work with the group's protocol or with this
// build, given the newest protocol that it supports.
func (cm *common) checkBackupProtocol(newest uint32) error {
	active := cm.protocol()
	own := cm.Executor.App().NewestProtocol
	switch {
	case active == 0: // the group is not known yet
		return nil
	case !wire.CanRun(newest, active):
		return errUnsupported("the backup", "protocol", newest, active)
	case !wire.AreAdjacent(newest, own):
		return &RejectedError{Reason: pb.RejectReason_REJECT_REASON_PROTOCOL, Code: codes.FailedPrecondition,
			Text: "understudy: " + wire.DescribeDistant("the backup", newest, "the primary", own)}
	}
	return nil
}

// errUnsupported rejects subject, whose latest version of the named protocol is newest.
func errUnsupported(subject, name string, newest, active uint32) error {
	return &RejectedError{Reason: pb.RejectReason_REJECT_REASON_PROTOCOL, Code: codes.FailedPrecondition,
		Text: fmt.Sprintf("understudy: the group's %s is %d, but %s supports %s", name, active, subject,
			wire.DescribeUnsupported(newest, active))}
}

// CheckClientsSupport returns an error if a connected client lacks the given client protocol. The
// store checks the replicas.
func (h *Handover) CheckClientsSupport(clientProtocol uint32) error {
	h.pr.m.mu.Lock()
	defer h.pr.m.mu.Unlock()

	old := 0
	for cs := range h.pr.m.clients.attached {
		if cs.protocol < clientProtocol {
			old++
		}
	}
	if old > 0 {
		return fmt.Errorf("replica: %d connected clients do not support client protocol %d; rebuild them with a "+
			"newer version of Understudy, or stop them", old, clientProtocol)
	}
	return nil
}
