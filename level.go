package understudy

import (
	"fmt"
	"strings"
)

// Level says how the order reaches the backups, and when a caller has its reply. It is chosen per
// group, and may be raised per call. Its zero value is Reflected.
type Level int

const (
	// Reflected: the order travels to the source on the reply, and from there to all replicas on
	// its next request. Two message delays, as without replication. It masks any crashes of
	// replicas that leave one in-sync while the clients live, and any crashes of clients while the
	// primary lives.
	Reflected Level = iota
	// Direct: the primary also sends the order to its backups at once, concurrently with the reply.
	// Two message delays; what Reflected doesn't mask has a window of one hop only.
	Direct
	// Stable: the caller has its reply when every in-sync backup has acknowledged to the caller's
	// process that it holds the order and the message. Three message delays; any crashes are masked
	// that leave one in-sync replica.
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
	return 0, fmt.Errorf("understudy: unknown level %q: it is Reflected, Direct or Stable", s)
}
