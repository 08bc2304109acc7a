package model

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/orderstate"
)

// A renaming maps the replicas and their incarnations to other numbers.
type renaming struct {
	index        [maxReplicas]uint8
	incarnations [maxReplicas][8]uint8
}

// incarnation numbers the incarnations of replica i in the order of the calls.
func (rn *renaming) incarnation(i, n uint8) uint8 {
	if all := &rn.incarnations[i]; n != 0 && all[n] == 0 {
		all[n] = slices.Max(all[:]) + 1
	}
	return rn.incarnations[i][n]
}

func (rn *renaming) member(m member) member {
	if m.incarnation == 0 {
		return member{}
	}
	return member{rn.index[m.index], rn.incarnation(m.index, m.incarnation)}
}

func (rn *renaming) registration(i uint8, r registration) registration {
	return registration{rn.incarnation(i, r.incarnation), rn.incarnation(i, r.recoveredFrom), r.proof}
}

func (rn *renaming) set(i uint8, set incarnations) (renamed incarnations) {
	for n := uint8(1); set>>n != 0; n++ {
		if set.has(n) {
			renamed |= setOf(rn.incarnation(i, n))
		}
	}
	return renamed
}

// rank orders replicas by what does not depend on their names.
func (s *state) rank(i uint8) (n uint64) {
	r := &s.replicas[i]
	p := &s.replicas[s.store.primary]
	for _, part := range [...]uint8{uint8(r.role), r.acknowledged, r.campaign, uint8(r.log.writes), r.disk.epoch,
		uint8(r.disk.writes), uint8(p.peers[i].state), bit(s.store.primary == i), bit(r.connected),
		bit(r.recovering), bit(s.reachesClient(i)), bit(s.store.inSync[i] != 0), bit(s.isEligible(i)),
		bit(s.store.registered[i].incarnation != 0), bit(p.evictions[i] != 0)} {
		n = n<<4 | uint64(part)
	}
	return n
}

func bit(set bool) uint8 {
	if set {
		return 1
	}
	return 0
}

type trackerView struct {
	id trackerID
	renaming
	now tick
}

// key is the same for most states that differ only in names, incarnation numbers and the time.
func (m *model) key(s state) state {
	var rn renaming
	order := [maxReplicas]uint8{0, 1, 2, 3}
	slices.SortStableFunc(order[:m.size], func(i, j uint8) int { return cmp.Compare(s.rank(i), s.rank(j)) })
	key := s
	key.now = 0
	key.cutOff = 0
	for to, i := range order[:m.size] {
		rn.index[i], key.cutOff = uint8(to), key.cutOff|bit(!s.reachesClient(i))<<to
		key.store.inSync[to] = rn.incarnation(i, s.store.inSync[i])
		key.store.registered[to] = rn.registration(i, s.store.registered[i])
	}
	key.store.primary = rn.index[s.store.primary]
	for to, i := range order[:m.size] {
		from := &s.replicas[i]
		r := &key.replicas[to]
		*r = *from
		r.registration, r.disk.owners = rn.registration(i, r.registration), rn.set(i, r.disk.owners)
		r.follows, r.electedAt = rn.member(r.follows), tick(bit(r.role > backup && !r.serving && r.electedAt < s.now))
		for k, j := range order[:m.size] {
			r.peers[k], r.targets[k], r.evictions[k] = from.peers[j], from.targets[j], rn.set(j, from.evictions[j])
			r.shown[k] = from.shown[j]
			r.adopting[k] = rn.incarnation(j, from.adopting[j])
			r.peers[k].incarnation = rn.incarnation(j, r.peers[k].incarnation)
		}
	}
	for i := range m.size {
		if r := &key.replicas[i]; r.role == primary {
			for _, p := range m.trackers[r.tracker].peers {
				rn.member(p)
			}
			r.tracker = m.trackerKeys.get(trackerView{r.tracker, rn, s.now}, func() trackerID {
				encoded := encoder{new(rn), m.elapsed(s.now)}.string(m.trackers[r.tracker].tracker)
				return m.encodings.get(encoded, func() trackerID { return trackerID(len(m.encodings)) })
			})
		}
	}
	return key
}

// An encoder produces a canonical encoding of a tracker, including its unexported fields. The zero
// value preserves the names and the times.
type encoder struct {
	*renaming
	elapsed time.Duration // the origin of the clock for leases
}

func (e encoder) string(tr *tracker) string { return string(e.append(nil, reflect.ValueOf(tr))) }

// ignoredFields influence no decision in the model, and would only multiply the trackers.
var ignoredFields = []string{"number", "pushed", "starts", "rejoinBy", "pace", "lastAtConnect", "roundTrips",
	"report", "receivedAt", "lostAt", "turns", "checkedAt", "trustedUntil", "reconnects", "answers",
	"readsUntil"}

func (e encoder) append(b []byte, v reflect.Value) []byte {
	switch kind := v.Kind(); {
	case v.IsZero():
		return append(b, 0)
	case kind == reflect.Bool:
		return append(b, 1)
	case e.renaming != nil && v.Type() == reflect.TypeFor[record.Member]():
		return b // the key of its map names it
	case e.renaming != nil && v.Type() == reflect.TypeFor[orderstate.Replica]():
		name, incarnation, _ := strings.Cut(v.String(), "#")
		m := e.member(memberOf(record.Member{Name: name, Incarnation: uint64(incarnation[0] - '0')}))
		return append(b, m.incarnation, m.index)
	case e.renaming != nil && v.CanInt() && v.Int() >= int64(firstTick):
		return binary.AppendVarint(b, max(0, v.Int()-int64(e.elapsed)+1)) // all earlier times have expired
	case v.CanInt():
		return binary.AppendVarint(b, v.Int())
	case v.CanUint():
		return binary.AppendUvarint(b, v.Uint())
	case kind == reflect.String:
		return fmt.Appendf(b, "%q", v.String())
	case kind == reflect.Pointer:
		return e.append(append(b, 1), v.Elem())
	case kind == reflect.Struct:
		b = append(b, 1)
		for _, i := range encodedFields.get(v.Type(), func() []int { return listFields(v.Type()) }) {
			b = e.append(b, v.Field(i))
		}
		return b
	case kind == reflect.Map:
		var entries []string
		for key, value := range v.Seq2() {
			entries = append(entries, string(e.append(e.append(nil, key), value)))
		}
		slices.Sort(entries)
		return append(append(b, byte(v.Len())), strings.Join(entries, "")...)
	}
	b = append(b, byte(v.Len()))
	for i := range v.Len() {
		b = e.append(b, v.Index(i))
	}
	return b
}

// encodedFields is shared, so searches must not run in parallel.
var encodedFields = memo[reflect.Type, []int]{}

func listFields(t reflect.Type) (indexes []int) {
	for i := range t.NumField() {
		if !slices.Contains(ignoredFields, t.Field(i).Name) {
			indexes = append(indexes, i)
		}
	}
	return indexes
}
