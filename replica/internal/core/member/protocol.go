package member

import (
	"fmt"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// protocol returns the protocol in the group's record, which every replica must support, or 0
// before the member has a group. It changes only between epochs.
//
// Each replica learns of a change at another moment, so what an entry does must not depend on it;
// see executor.Machine.Protocol.
func (cm *common) protocol() uint32 { return cm.groupProtocol.Load() }

// clientProtocol returns the client protocol that belongs to protocol.
func (cm *common) clientProtocol() uint32 { return wire.ClientProtocolOf(cm.protocol()) }

// adoptProtocol applies the protocol of a record or of an epoch start, either of which may be late.
func (cm *common) adoptProtocol(protocol uint32) {
	// Without a state, the current value may be that of a group that has since been replaced. If
	// this replica kept it, it would later activate a protocol that no operator has finalized.
	hasState := cm.group != 0
	if !hasState || protocol > cm.protocol() {
		cm.groupProtocol.Store(protocol)
	}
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

// CheckClientProtocol rejects a client that does not support the group's client protocol, given the
// newest version that it supports.
func (cm *common) CheckClientProtocol(newest uint32) error {
	return checkSupport("the client", "client protocol", newest, cm.clientProtocol())
}

// checkBackupProtocol is like CheckClientProtocol for a backup and the group's protocol.
func (cm *common) checkBackupProtocol(newest uint32) error {
	return checkSupport("the backup", "protocol", newest, cm.protocol())
}

// checkSupport returns an error unless subject, whose latest version of the named protocol is
// newest, supports the group's active version. An active version of 0 is not checked.
func checkSupport(subject, name string, newest, active uint32) error {
	if active == 0 || wire.Supports(newest, active) {
		return nil
	}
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
