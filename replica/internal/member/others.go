package member

import (
	"errors"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/machine"
)

// stage is how far another replica has come into in-sync (R13).
type stage int

const (
	empty    stage = iota // it has a stream, and no state yet
	restored              // it has its snapshot
	counted               // it is in the required set, and not in-sync: that comes first
	adding                // it is being written to in-sync: it may be, whatever becomes of its stream
	inSync
)

// isMember says whether a replica of this stage may be in-sync, as far as etcd is concerned.
func (s stage) isMember() bool { return s >= adding }

// isRequired says whether a replica of this stage is in the required set.
func (s stage) isRequired() bool { return s >= counted }

// peer is another replica, as the primary knows it: one that may be in-sync, or has a stream here.
// It is guarded by the member's mu.
type peer struct {
	member  election.Member
	id      orderstate.Replica
	process uint64 // Config.ProcessID of the peer; 0 until it has connected
	stage   stage
	doubted bool          // its eviction may take place yet
	lost    time.Duration // when a member's stream ended; 0: it has had none in this epoch
	stream  *Follower     // nil without one

	quarantined bool // as it last reported
	inEpoch     bool // it has sent an acknowledgement in this epoch
	retained    bool // it has failed, and stays a member because of the floor
	revoked     bool // it is retained, but no longer in etcd's in-sync set
}

// others has the other replicas of the group. While taking over, they are those that are in-sync.
type others map[orderstate.Replica]*peer

// replicaID is how a member is called in acknowledgements and required sets.
func replicaID(m election.Member) orderstate.Replica { return orderstate.Replica(m.String()) }

// add makes a record for a replica.
func (o others) add(m election.Member, s stage) *peer {
	p := &peer{member: m, id: replicaID(m), stage: s}
	o[p.id] = p
	return p
}

// members is how many may be in-sync.
func (o others) members() int {
	return o.count(func(p *peer) bool { return p.stage.isMember() })
}

// hasLeft says whether a member's stream has ended, and a view of the store doesn't list it any
// more: most likely it was stopped in order. It doesn't come back as who it was.
func (p *peer) hasLeft(view election.State) bool {
	r, _ := view.Replica(p.member.Name)
	return p.stage == inSync && p.stream == nil && p.lost != 0 && r.Member != p.member && view.IsInSync(p.member)
}

// wake lets all streams say what is asked of their followers.
func (o others) wake() {
	for _, p := range o {
		if p.stream != nil {
			signal(p.stream.out.wake)
		}
	}
}

// joins says whether a follower isn't in-sync yet: it gets messages with their order, and the log
// is kept for it.
func (f *Follower) joins() bool { return f.peer.stage < inSync }

// tells says what this replica's turns have said, if there were more since.
func (f *Follower) tells(d *machine.Digests, resp *pb.FollowResponse) {
	if d.Last() > f.digested || f.wantsDigests {
		last, sums := d.Newest(f.wantsDigests, f.sums) // what was told before is sent
		resp.Executed, resp.Digests, f.sums = uint64(last), sums, sums
		f.digested, f.wantsDigests = last, false
	}
}

// tellCalls passes on what sources have said of their streaming calls since.
func (f *Follower) tellCalls(said map[orderstate.Session]*pb.Streams, resp *pb.FollowResponse) {
	for s := range f.calls {
		if len(resp.Streams) == callsAtOnce {
			return // the next heartbeat goes on
		}
		delete(f.calls, s)
		if t := said[s]; t != nil { // else the session has ended
			resp.Streams = append(resp.Streams, t)
		}
	}
}

// callsAtOnce is of how many sessions one message tells: each may have wire.MaxStreams calls.
const callsAtOnce = 64

// say returns what the follower is sent next, to be added to. Bytes beyond the queue's bound cut
// the stream (R6).
func (f *Follower) say(bytes int) *pb.FollowResponse {
	f.out.grows(bytes)
	if f.out.size > f.most {
		f.out.cut(errors.New("replica: a follower's queue is full"))
	}
	return f.out.say()
}

// sayRun queues a part of the order.
func (f *Follower) sayRun(sealed *pb.Run) {
	out := f.say(len(sealed.Sealed))
	out.SourceOrderInfo = append(out.SourceOrderInfo, sealed)
}

func (o others) count(match func(*peer) bool) (n int) {
	for _, p := range o {
		if match(p) {
			n++
		}
	}
	return n
}

func (o others) contains(match func(*peer) bool) bool { return o.count(match) > 0 }

// isConnected reports whether the peer has a stream that is within the heartbeat timeout.
func (p *peer) isConnected(now time.Duration) bool {
	return p.stream != nil && now-p.stream.heard <= Silence
}
