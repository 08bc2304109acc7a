package pages

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/tidwall/btree"
)

type row struct {
	key   string
	value []byte
}

func isSame(a, b []byte) bool { return (a == nil) == (b == nil) && bytes.Equal(a, b) }

func collect(scan func(string, func(string, []byte) bool), from string, limit int) (rows []row) {
	scan(from, func(key string, value []byte) bool {
		rows = append(rows, row{key, value})
		return len(rows) < limit
	})
	return rows
}

// A pair applies each operation to a Map and to a B-tree, and compares the results.
type pair struct {
	t    *testing.T
	got  *Map[string]
	want *btree.Map[string, []byte]
}

func newPair(t *testing.T) pair { return pair{t, new(Map[string]), new(btree.Map[string, []byte])} }

func (p pair) fork() pair { return pair{p.t, p.got.Fork(nil), p.want.Copy()} }

func (p pair) rebuild() pair {
	var b Builder[string]
	for key, value := range p.want.Scan {
		buffer := bytes.Clone(value)
		b.Add(key, buffer)
		clear(buffer)
	}
	return pair{p.t, b.Map(), p.want.Copy()}
}

func (p pair) set(key string, value []byte) {
	if want, _ := p.want.Set(key, value); !isSame(p.got.Set(key, value), want) {
		p.t.Errorf("Set(%.20q) has returned a wrong value", key)
	}
}

func (p pair) delete(key string) {
	if want, _ := p.want.Delete(key); !isSame(p.got.Delete(key), want) {
		p.t.Errorf("Delete(%.20q) has returned a wrong value", key)
	}
}

func (p pair) read(key string, limit int) {
	if want, _ := p.want.Get(key); !isSame(p.got.Get(key), want) {
		p.t.Errorf("Get(%.20q) has returned a wrong value", key)
	}

	equal := func(a, b row) bool { return a.key == b.key && isSame(a.value, b.value) }
	if !slices.EqualFunc(collect(p.got.Ascend, key, limit), collect(p.want.Ascend, key, limit), equal) {
		p.t.Errorf("Ascend(%.20q) has yielded wrong rows", key)
	}
	if !slices.EqualFunc(collect(p.got.Descend, key, limit), collect(p.want.Descend, key, limit), equal) {
		p.t.Errorf("Descend(%.20q) has yielded wrong rows", key)
	}
}

// check compares all rows, and checks the invariants of the pages.
func (p pair) check() {
	p.read("1", p.want.Len()+1)
	if p.got.Len() != p.want.Len() {
		p.t.Errorf("Len() = %d, want %d", p.got.Len(), p.want.Len())
	}

	p.got.root.walk("", ascending, func(bound string, page *page) bool {
		packed := page.pack(page.order, maxCell, 0)
		switch {
		case bound != "" && bound != page.key(0):
			p.t.Errorf("page %.20q starts with %.20q", bound, page.key(0))
		case page.weight() != packed.weight(), page.weight() > maxWeight+maxCell:
			p.t.Errorf("page %.20q has weight %d, and its rows %d", bound, page.weight(), packed.weight())
		case page.isSparse(), packed.isSparse(), cap(page.cells) > firstLarge:
			p.t.Errorf("page %.20q uses %d of %d bytes", bound, page.liveBytes, cap(page.cells))
		}
		return true
	})
}

// FuzzMapMatchesBTree runs a random program on two maps, which grow, shrink and are forked.
func FuzzMapMatchesBTree(f *testing.F) {
	sizes := [][]int{{0, 1, 30}, {maxInline - 1, maxInline}, {maxInline + 1, 900}, {0, 30, maxInline, maxInline + 1}}
	for seed := range 2 * len(sizes) {
		f.Add(uint64(seed))
	}

	keys := make([]string, 3000) // the first is empty
	for i := 1; i < len(keys); i++ {
		length := map[int]int{1: maxInline, 2: maxInline + 1, 3: 1<<16 + 1}[i%100]
		keys[i] = fmt.Sprintf("%-*d", length, i)
	}

	f.Fuzz(func(t *testing.T, seed uint64) {
		random := rand.New(rand.NewPCG(seed, 0))
		sizes := sizes[seed%uint64(len(sizes))]
		live := [2]pair{newPair(t), newPair(t)}
		var snapshots []pair

		for step := 0; step < 15_000 && !t.Failed(); step++ {
			p := &live[random.IntN(len(live))]
			key := keys[random.IntN(len(keys))]
			isShrinking := step/3000%3 == 2

			switch op := random.IntN(3000); {
			case op < 1:
				*p = p.rebuild()
			case op < 3:
				snapshots = append(snapshots, *p)
				live = [2]pair{p.fork(), p.fork()}
			case op < 10:
				snapshots = append(snapshots, *p)
				*p = p.fork()
			case op < 40 && isShrinking:
				for _, r := range collect(p.want.Ascend, key, 500) {
					p.delete(r.key)
				}
			case op < 300:
				p.read(key, 3)
			case op < 500, op < 2500 && isShrinking:
				p.delete(key)
			default:
				p.set(key, bytes.Repeat([]byte{byte(step)}, sizes[random.IntN(len(sizes))]))
			}
		}

		for _, p := range append(snapshots, live[:]...) {
			p.check()
		}
	})
}

func TestDeepTreeGrowsAndShrinks(t *testing.T) {
	const rows, run = 40_000, 1000
	key := func(i int) string { return fmt.Sprintf("%05d", i) }
	value := make([]byte, maxInline+1)
	full := newPair(t)
	for i := range rows {
		full.set(key(i), value)
	}
	if full.got.root.entries[0].child.entries[0].child == nil {
		t.Fatal("the tree has only two levels")
	}

	p := full
	for _, n := range rand.New(rand.NewPCG(1, 1)).Perm(rows / run) {
		p = p.fork()
		for i := range run {
			p.delete(key(n*run + i))
		}
		p.set(key(n*run+run/2), value)
		p.read(key(n*run), run)
	}
	p.check()
	full.check()
}

func TestSnapshotAndItsForksAreIndependent(t *testing.T) {
	write := func(p pair, value string) {
		for i := range 1000 {
			p.set(fmt.Sprint(i), []byte(strings.Repeat(value, 30)))
		}
		p.check()
	}
	snapshot := newPair(t)
	write(snapshot, "a")

	var running sync.WaitGroup
	running.Go(snapshot.check)
	for _, value := range []string{"b", "c"} {
		fork := snapshot.fork()
		running.Go(func() { write(fork, value) })
	}
	running.Wait()
	snapshot.check()
}

func liveHeap() int {
	var m runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&m)
	return int(m.HeapAlloc)
}

func TestReleasedBytesCoverWhatOnlyASnapshotKeeps(t *testing.T) {
	const rows = 10_000
	for _, tt := range []struct {
		size, step int
		deletes    bool
	}{{100, 1, false}, {100, 2, true}, {100, 1, true}, {1000, 1, false}, {1000, 3, true}} {
		snapshot := new(Map[string])
		for i := range rows {
			snapshot.Set(fmt.Sprint(i), make([]byte, tt.size))
		}

		released := 0
		m := snapshot.Fork(func(_ Generation, bytes int) { released += bytes })
		for i := 0; i < rows; i += tt.step {
			if tt.deletes {
				m.Delete(fmt.Sprint(i))
			} else {
				m.Set(fmt.Sprint(i), make([]byte, tt.size))
			}
		}

		withSnapshot := liveHeap()
		runtime.KeepAlive(snapshot)
		kept := withSnapshot - liveHeap()
		runtime.KeepAlive(m)
		if released < kept*9/10 || released > kept*12/10 {
			t.Errorf("%+v: %d bytes were released, but the snapshot has kept %d", tt, released, kept)
		}
	}
}

// The pages of the small rows are not written again, so a stale pointer beside them would stay.
func TestReplacedRowsAreFreedBesideUnchangedOnes(t *testing.T) {
	const smallRows, largeRows = 3000, 2000
	before := liveHeap()
	m := new(Map[string])
	for i := range smallRows {
		m.Set(fmt.Sprintf("a%05d", i), make([]byte, 100))
	}
	want := (liveHeap() - before) * 11 / 10
	for i := range largeRows {
		m.Set(fmt.Sprintf("b%05d", i), make([]byte, 4096))
	}

	m = m.Fork(nil)
	for i := range largeRows {
		m.Set(fmt.Sprintf("b%05d", i), make([]byte, maxInline+1))
	}
	want += largeRows * 400
	if heap := liveHeap() - before; heap > want {
		t.Errorf("the heap has %d bytes, want at most %d", heap, want)
	}
	runtime.KeepAlive(m)
}
