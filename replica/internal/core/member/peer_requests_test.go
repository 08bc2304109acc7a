package member

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func TestPrepareIsAcceptedByItsRecipientOrWithoutOne(t *testing.T) {
	t.Parallel()
	for _, recipient := range []uint64{0, 1} { // a test member is incarnation 1
		t.Run(fmt.Sprint(recipient), func(t *testing.T) {
			m := newTestBackup(t)
			m.upstream = nil // the old primary is gone
			parts, err := m.Prepare(prepareRequest(m, recipient))
			if err != nil || len(parts) == 0 || !parts[len(parts)-1].GetDone() {
				t.Fatalf("got %v, %v; want a complete response", parts, err)
			}
			if epoch := m.role.epoch(); epoch != preparedEpoch {
				t.Errorf("the backup is in epoch %d, want %d", epoch, preparedEpoch)
			}
		})
	}
}

func TestPrepareForAnotherIncarnationFencesNothing(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	before := m.role.epoch()
	_, err := m.Prepare(prepareRequest(m, m.Self.Incarnation+1))
	wantCode(t, err, codes.FailedPrecondition)
	if err != nil && !strings.Contains(err.Error(), "has restarted") {
		t.Errorf("got %v, want the restart as the cause", err)
	}
	if after := m.role.epoch(); after != before {
		t.Errorf("the epoch changed from %d to %d", before, after)
	}
}

const preparedEpoch orderstate.Epoch = 2

// prepareRequest returns the request with which another replica takes over the group of m.
func prepareRequest(m *State, recipient uint64) *pb.PrepareRequest {
	return &pb.PrepareRequest{
		Group: m.group, Recipient: recipient, NewEpoch: newEpochToProto(preparedEpoch, memberOf("b"), 0),
	}
}
