package understudy

import (
	"fmt"
	"strings"
)

// Level determines how the backups learn the order of requests and when a call returns. It is set
// per group, where the default is Stable, and may be raised per client or call. The zero value is
// invalid, so that an unset variable cannot select a level that may lose writes.
//
// Below Stable, a request exists only at its client and the primary for up to 3 ms plus one hop on
// a healthy network. At Reflected with fan-out, so does its order number for up to 50 ms. If the
// primary is partitioned from its backups, that lasts until they elect a new one.
//
// At any level, a call takes four hops and waits for the slowest backup if its handler is
// primary-only. Below Stable that also holds for an ordinary handler, so keep Stable for those. Any
// call can take four hops if it is ordered just after such a call, a side effect, a request for
// space under the state quota, or the opening of a session. So does a write whose reply is above or
// near the client's receive limit, because the client could not confirm a reply that it rejects.
// With gRPC's default of 4 MiB, that begins at about 3.5 MiB.
type Level int

const (
	// Reflected sends the order to the client with the reply, and the client forwards it to the
	// backups with its next request. A call takes two message delays, as without replication.
	// Reflected tolerates replica crashes as long as one in-sync replica and the clients survive,
	// and client crashes as long as the primary survives.
	Reflected Level = iota + 1
	// Direct also sends the order from the primary to the backups, concurrently with the reply. A
	// call takes two message delays. A simultaneous crash of the primary and a client can lose a
	// call only within one network hop of the reply.
	Direct
	// Stable returns the reply only after every in-sync backup has acknowledged the request and its
	// order. A call takes three message delays, or four under load from many connections. Stable
	// tolerates any crashes that one in-sync replica survives. With replica.WithQuorumCommit, it
	// skips the slowest backup, and two replicas or their disks must survive.
	Stable
)

func (l Level) String() string {
	switch l {
	case Reflected:
		return "Reflected"
	case Direct:
		return "Direct"
	case Stable:
		return "Stable"
	default:
		return fmt.Sprintf("Level(%d)", int(l))
	}
}

// ParseLevel is the inverse of String; it ignores case.
func ParseLevel(s string) (Level, error) {
	for l := Reflected; l <= Stable; l++ {
		if strings.EqualFold(s, l.String()) {
			return l, nil
		}
	}
	return 0, fmt.Errorf("understudy: unknown level %q; use Reflected, Direct or Stable", s)
}
