package orderstate

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
)

// oracle is a naive reference implementation of Source that never discards announcements.
type oracle struct {
	epoch          Epoch
	first          OrderNum // the epoch's first order number; 0 if unknown
	verified       bool
	stable         OrderNum
	stableIn       Epoch
	deferredStable OrderNum
	starts         map[Epoch]OrderNum
	arrived        []pendingRun
	arrivals       uint64
	accepted       map[Epoch]OrderNum
	required       []Replica
	number         uint64
	acked          map[Replica]OrderNum
}

func newOracle() *oracle {
	return &oracle{starts: map[Epoch]OrderNum{}, accepted: map[Epoch]OrderNum{}, acked: map[Replica]OrderNum{}}
}

func (o *oracle) superseded(a Epoch, k OrderNum) bool {
	for b, first := range o.starts {
		if b > a && first <= k {
			return true
		}
	}
	return false
}

// holds reports whether entry k of epoch e was received and is not superseded.
func (o *oracle) holds(e Epoch, k OrderNum) bool {
	return !o.superseded(e, k) && slices.ContainsFunc(o.arrived, func(r pendingRun) bool {
		return r.Epoch == e && r.First <= k && k <= r.Last()
	})
}

func (o *oracle) heldUpTo() OrderNum {
	if o.first == 0 {
		return 0
	}
	k := o.stable
	for o.holds(o.epoch, k+1) {
		k++
	}
	return k
}

func (o *oracle) lost() bool {
	for a, k := range o.accepted {
		if o.superseded(a, k) {
			return true
		}
	}
	return o.stable > 0 && o.superseded(o.stableIn, o.stable)
}

func (o *oracle) learnStable(k OrderNum) {
	switch {
	case !o.verified:
		o.deferredStable = max(o.deferredStable, k)
	case k > o.stable:
		o.stable = k
		o.stableIn = o.epoch
	}
}

func (o *oracle) accept(r Reply) Decision {
	if r.Epoch != o.epoch || r.Epoch == 0 {
		return Drop
	}
	if r.OrderNum == 0 {
		return Accept
	}
	if o.heldUpTo() < r.OrderNum || !o.verified {
		return Wait
	}
	if r.Stable && o.stable < r.OrderNum {
		if o.number == 0 || o.number < r.Number {
			return Wait
		}
		for _, m := range o.required {
			if o.acked[m] < r.OrderNum {
				return Wait
			}
		}
	}
	o.accepted[r.Epoch] = max(o.accepted[r.Epoch], r.OrderNum)
	return Accept
}

// FuzzSource compares Source with the oracle for arbitrary sequences of events.
func FuzzSource(f *testing.F) {
	random := rand.New(rand.NewPCG(3, 4))
	for range 8 {
		data := make([]byte, 120)
		for i := range data {
			data[i] = byte(random.Uint32())
		}
		f.Add(data)
	}
	f.Fuzz(func(t *testing.T, data []byte) { compareSources(t, data[:min(len(data), 400)]) })
}

func TestSourceMatchesReferenceModel(t *testing.T) {
	for seed := range uint64(1500) {
		random := rand.New(rand.NewPCG(seed, 1))
		data := make([]byte, random.IntN(250))
		for i := range data {
			data[i] = byte(random.Uint32())
		}
		compareSources(t, data)
	}
}

const orders = 24 // a small range of order numbers, so that runs overlap

func compareSources(t *testing.T, data []byte) {
	s := NewSource()
	o := newOracle()
	streams := map[int]uint64{} // the Multicast cursor of each of three streams
	reflected := map[int]map[string]bool{0: {}, 1: {}, 2: {}}
	starts := map[Epoch]OrderNum{1: 1} // the true starts, which the source may not have received
	next := func() int {
		if len(data) == 0 {
			return 0
		}
		b := data[0]
		data = data[1:]
		return int(b)
	}
	var log []string
	begin := func(e Epoch) OrderNum {
		if starts[e] == 0 {
			starts[e] = OrderNum(1 + next()%orders)
		}
		return starts[e]
	}
	for len(data) > 0 {
		state := s.AppendTo(nil)
		copied := s.Clone()
		var err, lost error
		switch op := next() % 16; op {
		case 0: // a new epoch
			e := s.Epoch() + Epoch(next()%3)
			log = append(log, fmt.Sprintf("NewEpoch(%d)", e))
			if s.NewEpoch(e) {
				o.epoch = e
				o.first = 0
				o.verified = len(o.accepted) == 0 && o.stable == 0
				o.deferredStable = 0
				o.number = 0
				o.required = nil
				clear(o.acked)
			}
		case 1: // the starts of the current and earlier epochs
			if s.Epoch() == 0 {
				continue
			}
			var earlier []Start
			for e := Epoch(1); e < s.Epoch(); e++ {
				earlier = append(earlier, Start{e, begin(e)})
			}
			stable := OrderNum(next() % orders)
			log = append(log, fmt.Sprintf("Start(%d, %d, %d, %v)", s.Epoch(), begin(s.Epoch()), stable, earlier))
			err = s.Start(s.Epoch(), begin(s.Epoch()), stable, earlier)
			for _, st := range append(earlier, Start{s.Epoch(), begin(s.Epoch())}) {
				o.starts[st.Epoch] = st.First
			}
			o.first = begin(s.Epoch())
			if o.lost() {
				lost = &LostError{}
			} else {
				o.verified = true
				o.learnStable(max(stable, o.deferredStable))
			}
		case 2, 3: // the stable point
			stable := OrderNum(next() % orders)
			log = append(log, fmt.Sprintf("LearnStable(%d, %d)", s.Epoch(), stable))
			s.LearnStable(s.Epoch(), stable)
			if s.Epoch() > 0 {
				o.learnStable(stable)
			}
		case 4, 5: // a reply
			r := Reply{Epoch: s.Epoch() - Epoch(next()%8/7), OrderNum: OrderNum(next() % orders),
				Number: uint64(next() % 3), Stable: next()%4 == 0}
			log = append(log, fmt.Sprintf("Accept(%+v)", r))
			if got, want := s.Accept(r), o.accept(r); got != want {
				t.Fatalf("%v\nAccept = %v, want %v", log, got, want)
			}
		case 6: // reflection on one stream
			i := next() % 3
			list, now := s.Multicast(streams[i])
			log = append(log, fmt.Sprintf("Multicast(%d): %v", streams[i], list))
			for _, a := range list {
				if reflected[i][string(a.Sealed)] {
					t.Fatalf("%v\n%v was reflected twice", log, a)
				}
				reflected[i][string(a.Sealed)] = true
			}
			streams[i] = now
			for _, a := range s.PendingRemoteOrder() {
				if !reflected[i][string(a.Sealed)] {
					t.Fatalf("%v\n%v was not reflected", log, a)
				}
			}
		case 7:
			if next()%4 == 0 { // a new stream
				i := next() % 3
				streams[i] = 0
				reflected[i] = map[string]bool{}
			}
			continue
		case 8:
			n := uint64(next() % 3)
			m := []Replica{"S2", "S3", "S4"}[:next()%4]
			log = append(log, fmt.Sprintf("Require(%d, %v)", n, m))
			s.Require(s.Epoch(), n, m)
			if n > o.number {
				o.number = n
				o.required = m
			}
		case 9:
			m := []Replica{"S2", "S3", "S4"}[next()%3]
			k := OrderNum(next() % orders)
			log = append(log, fmt.Sprintf("Acknowledge(%s, %d)", m, k))
			s.Acknowledge(m, s.Epoch(), k)
			s.Acknowledge(m, s.Epoch()+1, orders)
			o.acked[m] = max(o.acked[m], k)
		default: // an announcement of order entries
			e := s.Epoch()
			if next()%8 == 0 || e == 0 {
				e++
			}
			a := Announcement{Envelope: Envelope{Epoch: e, First: OrderNum(1 + next()%orders), Count: 1 + next()%6}}
			if e == s.Epoch() && e != 0 {
				a.EpochFirst = begin(e)
			}
			o.arrivals++
			a.Sealed = fmt.Append(nil, o.arrivals)
			log = append(log, fmt.Sprintf("Receive(%v)", a.Envelope))
			err = s.Receive(a)
			if e == s.Epoch() && e != 0 {
				if o.first == 0 {
					o.first = a.EpochFirst
					o.starts[e] = a.EpochFirst
				}
				o.arrived = append(o.arrived, pendingRun{Announcement: a})
			}
		}
		if (err == nil) != (lost == nil) {
			t.Fatalf("%v\nerr = %v, want error: %v", log, err, lost != nil)
		}
		same(t, s, o, log)
		if string(copied.AppendTo(nil)) != string(state) {
			t.Fatalf("%v\nclone shares state with the original", log)
		}
	}
}

// same checks that s and the oracle have equivalent state.
func same(t *testing.T, s *Source, o *oracle, log []string) {
	t.Helper()
	if err := s.Valid(); err != nil {
		t.Fatalf("%v\n%v", log, err)
	}
	if o.verified {
		maps.DeleteFunc(o.accepted, func(_ Epoch, k OrderNum) bool { return k <= o.stable })
	}
	if s.HeldUpTo() != o.heldUpTo() || s.Stable() != o.stable || !maps.Equal(s.accepted, o.accepted) {
		t.Fatalf("%v\nheld %d, stable %d, accepted %v; want %d, %d, %v", log, s.HeldUpTo(), s.Stable(), s.accepted,
			o.heldUpTo(), o.stable, o.accepted)
	}
	list := s.PendingRemoteOrder()
	for e := range o.epoch + 1 {
		for k := o.stable + 1; k < 2*orders; k++ {
			got := slices.ContainsFunc(list, func(a Announcement) bool {
				return a.Epoch == e && a.First <= k && k <= a.Last()
			})
			if want := o.holds(e, k); want != got && (want || !o.superseded(e, k)) {
				t.Fatalf("%v\nentry %d of epoch %d: covered = %v, want %v: %v", log, k, e, got, want, list)
			}
		}
	}
}
