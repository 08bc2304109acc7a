package wire

import (
	"fmt"

	"github.com/understudy-rpc/understudy/internal/format"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Protocol is the newest protocol version that this build supports. It covers proto/, headers,
// runs, seals, and the content of journals and checkpoints; see package format. A build also works
// with the previous version, which allows rolling upgrades, and reads stored data of all earlier
// ones, except for format.RetiredProtocol. The group's record in etcd holds the active version. An
// operator raises it once all processes support the next one, and it never decreases.
//
// Code must not send or store a new feature until its version is active, so that the previous
// release can read everything. It must accept the feature earlier, because a peer may learn of the
// change first. Never change the meaning of a field; add a new one.
//
// Protocol is a variable so that tests can mix versions. Replicas and clients read it at startup.
var Protocol uint32 = 2

// Supports reports whether a build with the given newest version supports the active version.
func Supports(newest, active uint32) bool {
	if active <= format.RetiredProtocol {
		return false
	}
	return newest == active || newest == active+1
}

// DescribeUnsupported returns, for an error message, the versions that a build supports and how to
// resolve the mismatch with the active version.
func DescribeUnsupported(newest, active uint32) string {
	numbers := fmt.Sprint(newest)
	if newest > format.RetiredProtocol+1 {
		numbers = fmt.Sprintf("%d and %d", newest-1, newest)
	}
	if newest < active {
		return numbers + "; rebuild it with a newer version of Understudy"
	}
	if active == format.RetiredProtocol {
		return numbers + "; " + format.RetiredRemedy
	}
	return fmt.Sprintf("%s; first upgrade all replicas and clients to a release that supports %d, then run "+
		"understudyctl finalize-upgrade", numbers, active+1)
}

// RejectReasonIn returns the reason in a stream's trailer values under HeaderKey. Without a valid
// header the stream was not rejected by a replica, and the reason is unspecified.
func RejectReasonIn(values []string) pb.RejectReason {
	var h Header
	if len(values) == 0 || h.FromMetadata(values) != nil {
		return pb.RejectReason_REJECT_REASON_UNSPECIFIED
	}
	return h.RejectReason
}
