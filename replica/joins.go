package replica

import (
	"sync"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// joins is how a replica's attempts to join its group have gone since it was in-sync. Its methods
// may be called concurrently.
type joins struct {
	mu     sync.Mutex // guards what follows
	failed int
	cause  string
	avoid  string // who gave the last snapshot that didn't arrive
}

// ended records how an incarnation ended, and returns how many in a row have failed to join.
func (j *joins) ended(joined bool, because error) int {
	j.mu.Lock()
	defer j.mu.Unlock()
	if joined {
		j.failed, j.cause, j.avoid = 0, "", ""
		return 0
	}
	j.failed++
	j.cause = because.Error()
	return j.failed
}

// failure is why the last attempt to join has failed.
func (j *joins) failure() string {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.cause
}

// avoids sets the donor that the next transfer shall not come from.
func (j *joins) avoids(donor string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.avoid = donor
}

// asks puts into a joiner's hello who shall give the snapshot.
func (j *joins) asks(hello *pb.FollowHello) {
	j.mu.Lock()
	defer j.mu.Unlock()
	hello.Avoid = j.avoid
}
