package lifecycle

import (
	"errors"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// The tests describe a group with the primary a and the backups b and c. b makes the decisions.
var (
	a = record.Replica{Member: record.Member{Name: "a", Incarnation: 1}}
	b = record.Replica{Member: record.Member{Name: "b", Incarnation: 2}}
	c = record.Replica{Member: record.Member{Name: "c", Incarnation: 3}}
)

const (
	group = 7
	epoch = 10
)

// view returns the group's record, in which only the given replicas are registered.
func view(registered ...record.Replica) record.State {
	s := record.State{Group: record.Group{ID: group}, Primary: a.Member, Epoch: epoch, Replicas: registered,
		InSync: []record.Member{a.Member, b.Member, c.Member}}
	for _, r := range []record.Replica{a, b, c} {
		if current, _ := s.Replica(r.Name); current.Member != r.Member {
			s.Unregistered = append(s.Unregistered, r)
		}
	}
	return s
}

// restarted returns the next incarnation of r, which has no state.
func restarted(r record.Replica) record.Replica {
	r.Incarnation += 100
	return r
}

// recovered returns the next incarnation of r, which has recovered its journal.
func recovered(r record.Replica) record.Replica {
	r.RecoveredFrom = r.Incarnation
	return restarted(r)
}

func alive(r record.Replica) Response { return Response{Asked: r, From: r.Member, Epoch: epoch} }

func silent(r record.Replica) Response { return Response{Asked: r, Err: errors.New("timeout")} }

func TestStart(t *testing.T) {
	down := func(s *Start) { s.View, s.Poll, s.Journal = view(), Poll{silent(a)}, Journal{} }
	replacing := func(s *Start) { down(s); s.Plan.Replaces = group }
	development := func(s *Start) { down(s); s.Development, s.View.Group.Development = true, true }
	empty := func(s *Start) {
		s.View = record.State{}
		s.Poll = nil
		s.Journal = Journal{}
	}
	for _, tc := range []struct {
		name   string
		change func(*Start)
		want   StartAction
	}{
		{"the primary serves", func(*Start) {}, StartJoin},
		{"the primary does not respond", func(s *Start) { s.Poll = Poll{silent(a)} }, StartRecover},
		{"the primary is taking over", func(s *Start) { s.Poll[0].TakingOver = true }, StartRecover},
		{"the primary has yet to take over", func(s *Start) { s.Poll[0].Epoch-- }, StartRecover},
		{"the primary was deposed", func(s *Start) { s.Poll[0].Epoch++ }, StartRecover},
		{"the primary has restarted", func(s *Start) { s.Poll[0].From = restarted(a).Member }, StartRecover},
		{"no journal", down, StartJoin},
		{"a journal of an earlier incarnation", func(s *Start) {
			s.Poll = nil
			s.Journal.Incarnations = []uint64{99}
		}, StartJoin},
		{"evicted", func(s *Start) {
			s.Poll = nil
			s.View.InSync = s.View.InSync[:1]
		}, StartJoin},
		{"the recovery has failed", func(s *Start) {
			s.Poll = nil
			s.Journal.Unusable = true
		}, StartJoin},
		{"another group's journal", func(s *Start) { s.Journal.Group++ }, StartFail},
		{"another replica's journal", func(s *Start) { s.Journal.Foreign = true }, StartFail},

		{"no group", empty, StartCreate},
		{"no group, but a journal", func(s *Start) { s.View = record.State{} }, StartFail},
		{"no group, but a registration", func(s *Start) { empty(s); s.View.Replicas = []record.Replica{a} }, StartWait},
		{"no group, never primary", func(s *Start) { empty(s); s.Standing = membership.NeverPrimary }, StartWait},
		{"no group, no bootstrap", func(s *Start) { empty(s); s.NoBootstrap = true }, StartWait},
		{"no group, allowed", func(s *Start) {
			empty(s)
			s.NoBootstrap = true
			s.View.MayCreate = true
		}, StartCreate},
		{"no group to replace", func(s *Start) {
			empty(s)
			s.NoBootstrap = true
			s.Plan.Replaces = group
		}, StartCreate},

		{"replace", replacing, StartCreate},
		{"restore", func(s *Start) { replacing(s); s.Plan.Restores = true }, StartRestore},
		{"restored", func(s *Start) {
			replacing(s)
			s.Plan.Restores = true
			s.Restored = true
		}, StartCreate},
		{"replace a registered group", func(s *Start) { replacing(s); s.View = view(a) }, StartWait},
		{"replace a group that stays registered", func(s *Start) {
			replacing(s)
			s.View = view(a)
			s.Waited = time.Minute
		}, StartFail},
		{"replace a running, unregistered group", func(s *Start) { replacing(s); s.Poll = Poll{alive(a)} }, StartFail},
		{"replace an unrelated group", func(s *Start) { replacing(s); s.Plan.Replaces++ }, StartFail},
		{"already replaced", func(s *Start) {
			replacing(s)
			s.View.Group = record.Group{ID: group + 1}.Replacing(group, s.View.Group)
		}, StartJoin},

		{"development, down", development, StartCreate},
		{"development, unregistered", func(s *Start) { development(s); s.Poll = Poll{alive(a)} }, StartWait},
		{"development, killed", func(s *Start) { development(s); s.View.Replicas = []record.Replica{a} }, StartWait},
		{"a production group is down", func(s *Start) { development(s); s.View.Group.Development = false }, StartJoin},
	} {
		s := Start{Name: "b", View: view(a, c), Poll: Poll{alive(a)},
			Journal: Journal{Group: group, Incarnations: []uint64{b.Incarnation}}}
		tc.change(&s)
		got := s.Next()
		if got.Action != tc.want || (got.Err != nil) != (tc.want == StartFail) ||
			(got.Reason != "") != (tc.want == StartWait) {
			t.Errorf("%s: got %+v, want action %d", tc.name, got, tc.want)
		}
	}
}

// The cases follow the table in docs/internals/failover.md.
func TestPreVote(t *testing.T) {
	const late = time.Minute
	majority := Poll{alive(c)}
	alone := Poll{silent(c)}
	with := func(change func(*Response)) Poll {
		r := alive(c)
		change(&r)
		return Poll{r}
	}
	for _, tc := range []struct {
		name string
		vote PreVote
		want Verdict
	}{
		{"more than half of the clients", PreVote{Peers: alone, Clients: Clients{Total: 3, Witnesses: 2}}, Witnessed},
		{"half of the clients", PreVote{Peers: alone, Clients: Clients{Total: 2, Witnesses: 1}}, Pending},
		{"a majority and a client", PreVote{Peers: majority, Clients: Clients{Total: 9, Witnesses: 1}}, Witnessed},
		{"only a majority", PreVote{Peers: majority, Clients: Clients{Total: 9, Waited: late}}, Pending},
		{"a majority without clients", PreVote{Peers: majority}, Witnessed},
		{"the primary has restarted", PreVote{View: view(restarted(a), b, c), Peers: majority,
			Clients: Clients{Total: 9}}, Witnessed},
		{"the only client is new", PreVote{Peers: alone, Clients: Clients{Newcomer: true}}, Witnessed},
		{"a new client at Stable", PreVote{Stable: true, Clients: Clients{Total: 1, Newcomer: true}}, Pending},
		{"later", PreVote{Stable: true, Clients: Clients{Total: 1, Newcomer: true, Waited: late}}, Witnessed},
		{"later, below Stable", PreVote{Clients: Clients{Total: 1, Newcomer: true, Waited: late}}, Pending},
		{"the primary is below the floor", PreVote{Stable: true, MinInSync: 2, Peers: majority,
			Clients: Clients{Total: 1}}, Witnessed},
		{"the primary has a floor of one", PreVote{Stable: true, MinInSync: 1, Peers: majority,
			Clients: Clients{Total: 1}}, Pending},
		{"below the floor and below Stable", PreVote{MinInSync: 2, Peers: majority,
			Clients: Clients{Total: 1, Waited: late}}, Pending},
		{"both sides are below the floor", PreVote{Stable: true, MinInSync: 3, Peers: majority,
			Clients: Clients{Total: 1, Waited: late}}, Pending},
		{"the primary alone reaches the floor", PreVote{Stable: true, MinInSync: 1, Peers: majority,
			Clients: Clients{Total: 1, Waited: late}}, Pending},
		{"no clients", PreVote{Peers: alone}, Pending},
		{"no clients, later", PreVote{Peers: alone, Clients: Clients{Waited: late}}, Unopposed},
		{"no clients, later, with a floor", PreVote{MinInSync: 2, Clients: Clients{Waited: late}}, Pending},
		{"the registration has expired", PreVote{View: view(b, c), Clients: Clients{Total: 1}}, Pending},
		{"expired, later", PreVote{View: view(b, c), Clients: Clients{Total: 1, Waited: late}}, Unopposed},

		{"a peer is connected", PreVote{Peers: with(func(r *Response) { r.PrimaryConnected = true }),
			Clients: Clients{Total: 1, Witnesses: 1}}, Vetoed},
		{"a peer's log may be complete", PreVote{LogIncomplete: true, Peers: majority}, Vetoed},
		{"that peer is silent", PreVote{LogIncomplete: true, Peers: alone}, Vetoed},
		{"that peer is unregistered", PreVote{LogIncomplete: true, View: view(a, b), Peers: alone}, Pending},
		{"that peer is quarantined", PreVote{LogIncomplete: true,
			Peers: with(func(r *Response) { r.Standing = membership.Quarantined })}, Witnessed},
		{"that peer has recovered too", PreVote{LogIncomplete: true, View: view(a, b, recovered(c)),
			Peers: Poll{alive(recovered(c))}}, Witnessed},
	} {
		if tc.vote.View.Group.IsZero() {
			tc.vote.View = view(a, b, c)
		}
		if got := tc.vote.Verdict(); got != tc.want {
			t.Errorf("%s: got %d, want %d", tc.name, got, tc.want)
		}
	}
}

func TestCandidate(t *testing.T) {
	for _, tc := range []struct {
		name   string
		change func(*Candidate)
		want   CandidateAction
	}{
		{"all evidence", func(*Candidate) {}, Elect},
		{"a handover", func(c *Candidate) {
			c.AcknowledgedPing = NotPinged
			c.Read = false
			c.View.Primary = b.Member
			c.View.Epoch = epoch + 1
		}, TakeOver},
		{"no evidence", func(c *Candidate) {
			c.AcknowledgedPing = NotPinged
			c.Read = false
		}, PingAcknowledged},
		{"the primary answers", func(c *Candidate) {
			c.AcknowledgedPing = PingAnswered
			c.Read = false
		}, Reconnect},
		{"the primary is silent", func(c *Candidate) { c.Read = false }, ReadRecord},
		{"evicted", func(c *Candidate) { c.View.InSync = c.View.InSync[:1] }, Rejoin},
		{"prepared meanwhile", func(c *Candidate) { c.AcknowledgedEpoch++ }, Reconnect},
		{"the store was rolled back", func(c *Candidate) { c.View.Epoch-- }, Pause},
		{"a peer was elected", func(c *Candidate) {
			c.View.Primary = c.View.InSync[2]
			c.View.Epoch = epoch + 1
		}, Follow},
		{"a successor never prepared us", func(c *Candidate) { c.View.Epoch++ }, PingRecorded},
		{"it answers", func(c *Candidate) {
			c.View.Epoch = epoch + 1
			c.RecordedPing = PingAnswered
		}, Follow},
		{"it has failed too", func(c *Candidate) {
			c.View.Epoch = epoch + 1
			c.RecordedPing = PingFailed
		}, Elect},
		{"the log is not replayed", func(c *Candidate) { c.Replayed = false }, ReplayLog},
		{"quarantined", func(c *Candidate) { c.Standing = membership.Quarantined }, AwaitPromotion},
		{"a peer is ahead", func(c *Candidate) { c.Ahead = "c" }, Pause},
		{"that peer is gone", func(c *Candidate) { c.Ahead, c.View = "c", view(a, b) }, Elect},
		{"passive", func(c *Candidate) { c.Standing = membership.Passive }, Yield},
		{"passive and alone", func(c *Candidate) { c.Standing, c.View = membership.Passive, view(a, b) }, Elect},
		{"no poll", func(c *Candidate) { c.Polled = false }, PollPeers},
		{"vetoed", func(c *Candidate) { c.Peers[0].PrimaryConnected = true }, Abstain},
		{"no client has answered", func(c *Candidate) { c.Clients.Total = 1 }, AwaitClients},
		{"no client will answer", func(c *Candidate) {
			c.Clients.Total = 1
			c.Listened = true
		}, Abstain},
		{"never primary", func(c *Candidate) { c.Standing = membership.NeverPrimary }, Pause},
	} {
		candidate := Candidate{Self: b, Epoch: epoch, Acknowledged: a.Member, AcknowledgedEpoch: epoch,
			PreVote:          PreVote{View: view(a, b, c), Peers: Poll{alive(c)}},
			AcknowledgedPing: PingFailed, Read: true, Replayed: true, Polled: true}
		tc.change(&candidate)
		if got, _ := candidate.Next(); got != tc.want {
			t.Errorf("%s: got %d, want %d", tc.name, got, tc.want)
		}
	}
}

func TestPeerWait(t *testing.T) {
	recovering := func(w *PeerWait) { w.Recovering = true }
	incomplete := func(w *PeerWait) {
		w.Recovering = true
		w.LogIncomplete = true
		w.Waited = time.Hour
	}
	for _, tc := range []struct {
		name   string
		change func(*PeerWait)
		want   PeerAction
	}{
		{"within the failure timeout", func(w *PeerWait) { w.Waited = time.Millisecond }, RetryPeer},
		{"after it", func(*PeerWait) {}, GiveUpPeer},
		{"the peer is behind", func(w *PeerWait) {
			w.Waited = 0
			w.Behind = true
		}, EvictPeer},
		{"the peer has recovered", func(w *PeerWait) { w.View = view(b, recovered(c)) }, AdoptPeer},
		{"the response to an adoption was lost, and the peer has recovered again", func(w *PeerWait) {
			w.View = view(b, recovered(recovered(c)))
			w.View.InSync[2] = recovered(c).Member
			w.Epoch = w.View.Epoch
		}, AdoptPeer},
		{"it recovered too late", func(w *PeerWait) {
			w.View = view(b, recovered(c))
			w.Awaited = false
		}, GiveUpPeer},
		{"this replica has handed over", func(w *PeerWait) {
			w.Complete = true
			w.Acknowledged = epoch + 1
		}, ForgetPeer},

		{"the peer may restart", recovering, RetryPeer},
		{"it has not", func(w *PeerWait) { recovering(w); w.Waited = time.Hour }, GiveUpPeer},
		{"it has lost its journal", func(w *PeerWait) { recovering(w); w.View = view(b, restarted(c)) }, GiveUpPeer},
		{"too few replicas run", func(w *PeerWait) {
			recovering(w)
			w.Waited = time.Hour
			w.MinInSync = 2
		}, RetryPeer},
		{"deposed meanwhile", func(w *PeerWait) { recovering(w); w.View.Epoch++ }, StepDown},

		{"the log may be incomplete", incomplete, RetryPeer},
		{"and the peer's is lost", func(w *PeerWait) { incomplete(w); w.View = view(b, restarted(c)) }, RetryPeer},
		{"an operator consents", func(w *PeerWait) { incomplete(w); w.Plan.Without = []string{"c"} }, Force},
		{"and the record says so", func(w *PeerWait) {
			incomplete(w)
			w.Plan.Without = []string{"c"}
			w.Forced = true
		}, GiveUpPeer},
		{"another peer is named", func(w *PeerWait) { incomplete(w); w.Plan.Without = []string{"a"} }, RetryPeer},
	} {
		w := PeerWait{Peer: c.Member, Waited: time.Second, Epoch: epoch, Acknowledged: epoch, Awaited: true,
			View: view(b)}
		tc.change(&w)
		if got := w.Next(); got != tc.want {
			t.Errorf("%s: got %d, want %d", tc.name, got, tc.want)
		}
	}
}

func TestRecoveryIsSuperseded(t *testing.T) {
	first := recovered(c)
	second := restarted(first) // it has also recovered on behalf of c
	for _, tc := range []struct {
		name   string
		self   record.Replica
		inSync record.Member
		want   bool
	}{
		{"the recovered incarnation is in sync", second, c.Member, false},
		{"this incarnation was adopted", second, second.Member, false},
		{"an incarnation in between was adopted", second, first.Member, true},
		{"the name was evicted", second, record.Member{Name: "d", Incarnation: 4}, false},
		{"the replica is joining", restarted(c), c.Member, false},
	} {
		v := view(tc.self)
		v.InSync[2] = tc.inSync
		if RecoveryIsSuperseded(v, tc.self) != tc.want {
			t.Errorf("%s: want %t", tc.name, tc.want)
		}
	}
}
