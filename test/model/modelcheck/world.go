package modelcheck

import (
	"fmt"
	"strings"

	"github.com/understudy-rpc/understudy/orderstate"
)

const (
	maxReplicas = 3
	maxSources  = 3
	maxNodes    = maxReplicas + maxSources
	maxLinks    = maxReplicas * (maxReplicas + 2*maxSources)
	maxParts    = 1 + maxNodes + maxLinks + 1
)

// universe holds the interned parts that all states of a scope share.
type universe struct {
	scope    *Scope
	records  *pool[*record]
	replicas *pool[*replica]
	sources  *pool[*source]
	links    *pool[*link]
	packets  *pool[*packet]
	called   *calledGroup // nil unless Scope.Called is set
}

func newUniverse(scope *Scope) *universe {
	return &universe{
		scope: scope, records: newPool[*record](nil), replicas: newPool(checkReplica), sources: newPool(checkSource),
		links: newPool[*link](nil), packets: newPool[*packet](nil), called: newCalledGroup(scope.Called),
	}
}

// world is one state. Its parts are copy-on-write: modify them only through r, s, g and setLink.
type world struct {
	*universe
	record    *record
	replicas  [maxReplicas]*replica
	sources   [maxSources]*source
	links     [maxLinks]*link  // see between
	other     *world           // the called group, or nil
	otherID   uint32           // the ID of the called group's state
	owned     uint64           // a bit per part that was already copied
	violation error            // the first violation
	log       *strings.Builder // nil unless a trace is being recorded
}

// vector identifies a state by the IDs of its parts.
type vector [maxParts]uint32

// Bit positions in world.owned.
const (
	ownRecord = iota
	ownReplica
	ownSource = ownReplica + maxReplicas
	ownLink   = ownSource + maxSources
	ownOther  = ownLink + maxLinks
)

func (w *world) take(bit int) (already bool) {
	already = w.owned&(1<<bit) != 0
	w.owned |= 1 << bit
	return already
}

// r returns replica i for modification.
func (w *world) r(i int8) *replica {
	if !w.take(ownReplica + int(i)) {
		w.replicas[i] = w.replicas[i].clone()
	}
	return w.replicas[i]
}

// s returns client j for modification.
func (w *world) s(j int8) *source {
	if !w.take(ownSource + int(j)) {
		w.sources[j] = w.sources[j].clone()
	}
	return w.sources[j]
}

// g returns the global record for modification.
func (w *world) g() *record {
	if !w.take(ownRecord) {
		c := *w.record
		w.record = &c
	}
	return w.record
}

func (w *world) setLink(at int, packets []*packet) {
	w.take(ownLink + at)
	w.links[at] = &link{packets: packets}
}

// node returns the node number of a client. Replicas have the numbers below maxReplicas.
func node(source int8) int8 { return maxReplicas + source }

// between returns the index of the packet queue from one node to another. Clients never send to
// each other, so a pair of clients maps to queue 0, which is always empty.
func between(from, to int8) int {
	switch {
	case to < maxReplicas:
		return int(from)*maxReplicas + int(to)
	case from < maxReplicas:
		return maxReplicas*maxNodes + int(from)*maxSources + int(to) - maxReplicas
	}
	return 0
}

func nodeName(n int8) string {
	if n >= maxReplicas {
		return fmt.Sprintf("C%d", n-maxReplicas+1)
	}
	return string(replicaName(n))
}

func replicaName(i int8) name { return name([]byte{'S', byte('1' + i)}) }

func replicaNumber(n name) int8 { return int8(n[1] - '1') }

// partitionBit returns the bit for a client and a replica in record.partitions.
func partitionBit(source, replica int8) uint16 { return 1 << (int(source)*maxReplicas + int(replica)) }

// maxSessions is the maximum number of client sessions. It is below the number of clients because
// the second and third clients, a calling group's successive primaries, share one session.
const maxSessions = 2

// sessionOf returns a client's session. The sessions are opened by the first entries.
func sessionOf(source int8) session { return min(session(source+1), maxSessions) }

// sourceOf returns the first client of session n.
func sourceOf(n session) int8 { return int8(n - 1) }

func (s *Scope) sessions() int { return min(s.Sources, maxSessions) }

func (w *world) alive(n int8) bool {
	if n >= maxReplicas {
		return w.sources[n-maxReplicas].status == up
	}
	return w.replicas[n].status == up
}

func (w *world) inSync(i int8) bool { return w.record.inSync&(1<<i) != 0 }

// partitioned reports whether nodes a and b cannot communicate.
func (w *world) partitioned(a, b int8) bool {
	if a > b {
		a, b = b, a
	}
	return b >= maxReplicas && a < maxReplicas && w.record.partitions&partitionBit(b-maxReplicas, a) != 0
}

func (w *world) intern(p *packet) *packet {
	id, p, _ := w.packets.intern(p)
	p.id = id
	return p
}

// send queues a packet. An acknowledgement replaces one at the end of the queue.
func (w *world) send(from, to int8, p *packet) {
	if !w.alive(to) || w.partitioned(from, to) || w.callerFenced(from, to) {
		return
	}
	if from == to { // a demoted primary that has not yet learned its successor
		return
	}
	if from < maxReplicas && to < maxReplicas && w.isRecovering(to) && p.kind != newEpoch {
		return // drop the packet: it was meant for the process that ran before the restart
	}
	at := between(from, to)
	packets := w.links[at].packets
	if n := len(packets); n > 0 && p.kind == ack && packets[n-1].kind == ack {
		packets = packets[:n-1]
	}
	w.setLink(at, append(packets[:len(packets):len(packets)], w.intern(p)))
}

// clear drops all packets between a and b.
func (w *world) clear(a, b int8) {
	for _, at := range [...]int{between(a, b), between(b, a)} {
		if len(w.links[at].packets) > 0 {
			w.setLink(at, nil)
		}
	}
}

func (w *world) logf(format string, args ...any) {
	if w.log != nil {
		fmt.Fprintf(w.log, "    "+format+"\n", args...)
	}
}

// fail records the first violation.
func (w *world) fail(format string, args ...any) {
	if w.violation == nil {
		w.violation = fmt.Errorf(format, args...)
	}
}

// vector interns the modified parts of w and returns its state vector.
func (w *world) vector() (v vector) {
	v[0] = internPart(w, ownRecord, w.records, &w.record)
	for i := range w.scope.Replicas {
		v[1+i] = internPart(w, ownReplica+i, w.universe.replicas, &w.replicas[i])
	}
	for j := range w.scope.Sources {
		v[1+maxReplicas+j] = internPart(w, ownSource+j, w.universe.sources, &w.sources[j])
	}
	for at := range w.links {
		v[1+maxNodes+at] = internPart(w, ownLink+at, w.universe.links, &w.links[at])
	}
	v[maxParts-1] = w.internOther()
	w.owned = 0
	return v
}

// internPart interns a part if it was modified, and returns its ID.
func internPart[T interface {
	part
	number() *uint32
}](w *world, bit int, p *pool[T], v *T) uint32 {
	if w.owned&(1<<bit) != 0 {
		id, kept, err := p.intern(*v)
		*v = kept
		if err != nil {
			w.fail("%w", err)
		}
		*kept.number() = id
	}
	return *(*v).number()
}

func (g *record) number() *uint32  { return &g.id }
func (r *replica) number() *uint32 { return &r.id }
func (s *source) number() *uint32  { return &s.id }
func (l *link) number() *uint32    { return &l.id }

// at returns the state of a vector.
func (u *universe) at(v vector) *world {
	w := &world{universe: u, record: u.records.all[v[0]]}
	for i := range u.scope.Replicas {
		w.replicas[i] = u.replicas.all[v[1+i]]
	}
	for j := range u.scope.Sources {
		w.sources[j] = u.sources.all[v[1+maxReplicas+j]]
	}
	for at := range w.links {
		w.links[at] = u.links.all[v[1+maxNodes+at]]
	}
	if u.called != nil {
		w.otherID = v[maxParts-1]
		w.other = u.called.states[w.otherID].world
	}
	return w
}

// bootstrap returns a new group whose sessions are open on all replicas.
func (u *universe) bootstrap() *world {
	scope := u.scope
	members := make([]name, 0, maxReplicas)
	w := &world{universe: u, record: &record{epoch: 1, left: scope.Faults}}
	for i := range int8(scope.Replicas) {
		if int(i) < scope.Replicas-scope.Absent {
			w.record.inSync |= 1 << i
			members = append(members, replicaName(i))
		}
	}
	p, err := orderstate.NewPrimary(newHistory(), 1, 0, members[1:], scope.Max)
	must(err)
	w.setLevel(p)
	for j := range int8(scope.sessions()) {
		nonce := orderstate.Nonce{byte(j + 1)}
		if w.isForwarding(int8(j)) {
			nonce = nonce.Forwarding()
		}
		p.Open(nonce, uint64(j)+1, nil, 1)
	}
	for i := range int8(scope.Replicas) {
		w.replicas[i] = &replica{status: absent}
		if w.inSync(i) {
			w.replicas[i] = &replica{primary: p, serving: true}
		}
		if i > 0 && w.inSync(i) {
			b, err := orderstate.NewBackup(newHistory(), 1, 1)
			must(err)
			for j := range int8(scope.sessions()) {
				m, _ := p.History().Lookup(orderstate.MessageID{Session: sessionOf(j)})
				b.AddMessage(m)
			}
			_, err = b.Receive(p.Push(0))
			must(err)
			_, err = p.Acknowledge(replicaName(i), 1, p.Last())
			must(err)
			w.replicas[i] = &replica{backup: b, acked: acked{1, p.Last()}}
		}
	}
	for i := range int8(scope.Replicas) {
		if r := w.replicas[i]; r.status == up {
			if r.backup != nil {
				r.backup.LearnStable(1, p.Stable())
				w.execute(r, r.backup)
				continue
			}
			for _, o := range p.History().Above(0) {
				r.executed = append(r.executed, newTurn(o))
			}
		}
	}
	for j := range int8(scope.Sources) {
		if j >= maxSessions { // started later by updateCallers
			w.sources[j] = &source{status: absent}
			continue
		}
		s := &source{state: orderstate.NewSource(), ready: true}
		s.state.NewEpoch(1)
		must(s.state.Start(1, 1, p.Stable(), nil))
		number, required := p.Required()
		s.state.Require(1, number, required)
		w.sources[j] = s
	}
	for at := range w.links {
		w.links[at] = &link{}
	}
	w.owned = 1<<ownOther - 1
	if scope.Called != nil {
		w.take(ownOther)
		w.other = u.called.bootstrap()
	}
	if scope.Disks {
		w.writeJournals()
	}
	for i := range int8(scope.Replicas) {
		if w.replicas[i].backup != nil {
			w.attachAll(i)
		}
	}
	for j := range int8(scope.Sources) {
		if w.alive(node(j)) {
			w.helloBackups(j, 0)
			w.reopenStream(j)
		}
	}
	return w
}

func newHistory() *orderstate.History {
	h, err := orderstate.NewHistory(0, 0, nil, nil)
	must(err)
	return h
}

// must panics on an error that indicates a bug in the model.
func must(err error) {
	if err != nil {
		panic(err)
	}
}
