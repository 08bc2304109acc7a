package admission

import (
	"net"
	"strconv"
)

// Overhead is the memory charged for the goroutines and the bookkeeping of a call, of a stream's
// RPC or handler, or of a session, in bytes.
const Overhead = 8 << 10

// A User is a verified principal or, in place of an anonymous caller, what carries its work.
type User struct {
	Kind Kind
	Name string
}

// Kind is the kind of a User.
type Kind uint8

// The kinds of users.
const (
	Host       Kind = iota // pays for a session until a call on it has a verified principal
	Connection             // pays for the anonymous calls of a stock client
	Session                // pays for the anonymous and the unverified calls of a library client
	Principal
	kinds
)

func (k Kind) String() string { return [...]string{"host", "connection", "session", "principal"}[k] }

// UserOf returns the user of a call with a verified principal, which may be empty, in a session.
func UserOf(principal string, session uint64) User {
	if principal != "" {
		return User{Principal, principal}
	}
	return User{Session, strconv.FormatUint(session, 10)}
}

// ForwardedUser returns the user of a forwarded call that has no verified principal. The entry
// replica gives the number of its client's connection.
func ForwardedUser(connection uint32) User {
	return User{Connection, strconv.FormatUint(uint64(connection), 10)}
}

// HostOf returns the host of a user of kind Connection, whose name is a network address.
func HostOf(conn User) User {
	if host, _, err := net.SplitHostPort(conn.Name); err == nil {
		return User{Host, host}
	}
	return User{Host, conn.Name}
}

// Usage is the state of a resource as one user sees it. All sizes are in bytes.
type Usage struct {
	Capacity    int
	Own, Others int // what the user and all other users hold
	Users       int // how many users divide the reserve
}

// Share returns how much the user may hold. It leaves a quarter of the free capacity, so that the
// next user finds room without a reclaim.
func (u Usage) Share() int { return max((unreserved(u.Capacity)-u.Others)/4*3, u.minShare()) }

// minShare returns the user's part of the reserve. Users that arrived earlier keep their larger
// parts, so it divides only half of the reserve, and allows for eight further users.
func (u Usage) minShare() int { return u.Capacity / 16 / (u.Users + 8) }

// Fits reports whether the user may hold size more. An item that dwarfs what the user holds may
// exceed its share, but cannot use the reserve.
func (u Usage) Fits(size int) bool {
	if size == 0 || u.Own+size <= u.Share() {
		return true
	}
	return u.Own <= size/8 && u.leavesReserve(size)
}

// BacklogLimit returns the part of the share for data that is not admitted call by call: replies,
// which grow after their calls were admitted, and a backup's copies of requests.
func (u Usage) BacklogLimit() int { return max(u.Share()/4, u.minShare()) }

// FitsBacklog is like Fits for the BacklogLimit.
func (u Usage) FitsBacklog(size int) bool {
	if u.Own+size <= u.BacklogLimit() {
		return true
	}

	// A message above the limit could otherwise never be admitted.
	return u.Own == 0 && u.leavesReserve(size)
}

// callRoom returns how much the user's calls may hold, however much its streams and sessions hold.
// It fits into what Share leaves free, so these calls end no stream that is within the share.
func (u Usage) callRoom() int { return max(u.Share()/4, u.minShare()) }

// SpareBytes returns how much more the user may hold of optional data, such as the batches of live
// reads. It leaves a quarter of the share to the user's calls, and may be negative.
func (u Usage) SpareBytes() int { return u.Share()/4*3 - u.Own }

// SessionLimit returns how much the user's sessions may hold before the disconnected ones expire
// early. The other half of the share lets the same clients connect again.
func (u Usage) SessionLimit() int { return u.Share() / 2 }

// formerRowsLimit returns the part of the share for Account.FormerRows. The writes of other users
// make those grow, so they must not displace the streams that read them.
func (u Usage) formerRowsLimit() int { return u.Share() / 2 }

// LogShare returns how much of a long log one user may hold, given the log's free bytes. A heavy
// writer thus waits before the log is full, which would delay everyone.
func LogShare(free int) int { return free / 4 }

func (u Usage) leavesReserve(size int) bool { return u.Own+u.Others+size <= unreserved(u.Capacity) }

// unreserved returns a capacity without the reserve, from which newcomers get their minimum shares.
func unreserved(capacity int) int { return capacity / 8 * 7 }

// MetadataSize returns the memory that gRPC metadata uses, in bytes.
func MetadataSize(md map[string][]string) (size int) {
	const valueOverhead = 32
	for key, values := range md {
		size += len(key)
		for _, v := range values {
			size += valueOverhead + len(v)
		}
	}
	return size
}
