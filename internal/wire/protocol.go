package wire

import (
	"fmt"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Protocol is the newest number of the protocol that this build speaks: of what stands in proto/,
// in runs, seals and snapshots, and in the store. It speaks the number before, too. Which of them
// is in force is in the group's record in the store, so that replicas and clients are replaced one
// by one. An operator puts the next one in force when all speak it; it never goes back. Whoever
// doesn't speak it is refused by name.
//
// What is new is said only when the number in force has it: replicas ask that of their member
// (Config), clients of their source. It is understood before, since others may know sooner. So what
// a build writes, to others or to its disk, can be read by the one before, until the number is
// raised. What would be taken for something else gets a new field.
//
// It is a variable for tests, which have builds of two versions so: they set it before they start a
// replica or a client, which keep what it was then.
var Protocol uint32 = 1

// Speaks reports whether a build, whose newest number that is, can take part where a number is in
// force.
func Supports(newest, active uint32) bool {
	return active != 0 && (newest == active || newest == active+1)
}

// Spoken are the numbers of a build that can't, given its newest, and what is to be done: in words,
// for an error.
func DescribeUnsupported(newest, active uint32) string {
	numbers := fmt.Sprint(newest)
	if newest > 1 {
		numbers = fmt.Sprintf("%d and %d", newest-1, newest)
	}
	if newest < active {
		return numbers + ": build it with a newer version of Understudy"
	}
	return fmt.Sprintf("%s: first bring all that take part to a version that speaks %d, and put that in force: see "+
		"understudyctl protocol", numbers, active+1)
}

// RefusalIn returns what a header says in the trailer of a stream, of which values is what stands
// under HeaderKey. Without a header that can be read, nobody of ours has refused anything.
func RejectReasonIn(values []string) pb.RejectReason {
	var h Header
	if len(values) == 0 || h.FromMetadata(values) != nil {
		return pb.RejectReason_REJECT_REASON_UNSPECIFIED
	}
	return h.RejectReason
}
