package idempotency

import (
	"maps"
	"math"
	"math/rand/v2"
	"reflect"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/quota"
)

// A model states the rules of a table for a list of rows, which it reads for every decision.
type model struct {
	rows                       []*Row
	minAge                     time.Duration
	maxCost, maxRows, stepRows int
}

func (m *model) get(c *Call, now int64) *Row {
	for _, r := range slices.Backward(m.rows) {
		if r.id != c.id || r.slot != c.slot {
			continue
		}
		if r.isOlder(format.MaxRecordRetention, now) {
			return nil
		}
		return r
	}
	return nil
}

func (m *model) add(r Row, trims bool) {
	m.rows = append(m.rows, &r)
	m.expireOldest(format.MaxRecordRetention, r.time, math.MaxInt)
	if trims {
		m.expireOldest(m.minAge, r.time, format.MaxTrimmedRecords)
	}
	if len(m.rows)%max(m.maxRows/format.RecordExpiryBatches, 1) == 0 {
		m.expireFromLargest(r.time, math.MaxInt)
	}
	m.dropReplies(r.time, math.MaxInt)
}

func (m *model) expire(now int64, trim int) {
	m.expireOldest(format.MaxRecordRetention, now, m.stepRows)
	m.expireOldest(m.minAge, now, trim)
	m.expireFromLargest(now, m.stepRows)
	m.dropReplies(now, m.stepRows)
}

func (m *model) expireOldest(age time.Duration, now int64, n int) {
	for ; n > 0 && len(m.rows) > 0 && m.rows[0].isOlder(age, now); n-- {
		m.rows = m.rows[1:]
	}
}

func (m *model) expireFromLargest(now int64, n int) {
	counts := map[uint64]int{}
	for _, r := range m.rows {
		counts[r.principal]++
	}
	level := 0
	left := m.maxRows
	for i, count := range slices.Sorted(maps.Values(counts)) {
		level = left / (len(counts) - i)
		if count > level {
			break
		}
		left -= count
	}

	excess := min(len(m.rows)-m.maxRows, n)
	m.rows = slices.DeleteFunc(m.rows, func(r *Row) bool {
		expires := excess > 0 && r.isOlder(m.minAge, now) && counts[r.principal] > level
		if expires {
			counts[r.principal]--
			excess--
		}
		return expires
	})
}

func (m *model) dropReplies(now int64, n int) {
	cost := m.cost()
	for _, r := range m.rows {
		if len(r.Reply) == 0 {
			continue
		}
		if n == 0 || cost <= m.maxCost || !r.isOlder(m.minAge, now) {
			return
		}
		cost -= len(r.Reply)
		r.Reply = nil
		r.Dropped = true
		n--
	}
}

func (m *model) cost() (cost int) {
	for _, r := range m.rows {
		cost += format.RecordOverhead + len(r.Reply)
	}
	return cost
}

// A modelRun applies the same random operations to the tables of a group and to their models.
type modelRun struct {
	*group
	t      *testing.T
	random *rand.Rand
	models map[*Table]*model
	now    int64
}

const modelSlots = 4

func TestTablesAgreeWithTheirModel(t *testing.T) {
	for seed := range uint64(6) {
		r := &modelRun{group: newGroup(), t: t, random: rand.New(rand.NewPCG(seed, 1)), models: map[*Table]*model{}}
		r.SetSharded(true)
		for _, table := range []*Table{r.calls, r.tasks} {
			table.lastBlock = math.MaxUint32 - 8 // the numbers in the index wrap around
			table.maxRows = 8 << r.random.IntN(5)
			table.maxCost = table.maxRows * format.RecordOverhead << r.random.IntN(4)
			table.stepRows = 1 + r.random.IntN(20)
			r.models[table] = &model{minAge: table.minAge, maxCost: table.maxCost, maxRows: table.maxRows,
				stepRows: table.stepRows}
		}

		// A snapshot shares blocks with the tables, but must not see their later changes.
		var snapshot Snapshot
		var saved []byte
		for step := range 2500 {
			r.step()
			r.compare(seed, step)
			if r.random.IntN(100) == 0 {
				if !slices.Equal(slices.Concat(snapshot...), saved) {
					t.Fatalf("seed %d, step %d: a snapshot has changed", seed, step)
				}
				snapshot = r.snapshot()
				saved = slices.Concat(snapshot...)
			}
		}
	}
}

func (r *modelRun) step() {
	r.now += r.random.Int64N(2_000_000)
	if r.random.IntN(400) == 0 {
		r.now += r.random.Int64N((30 * time.Hour).Microseconds())
	}

	switch n := r.random.IntN(100); {
	case n < 5:
		e := &pb.RecordExpiry{TimeUs: r.now, Trim: r.random.Uint32N(3)}
		r.Expire(e)
		r.models[r.calls].expire(r.now, int(e.Trim))
		r.models[r.tasks].expire(r.now, 0)
	case n == 5:
		r.reload()
	case n == 6 && r.random.IntN(4) == 0:
		var slots slot.Set
		slots.Add(slot.ID(r.random.IntN(modelSlots)))
		r.DeleteSlots(&slots)
		for _, m := range r.models {
			m.rows = slices.DeleteFunc(m.rows, func(row *Row) bool { return row.IsIn(&slots) })
		}
	case n < 10:
		row := r.newRow()
		row.time -= r.random.Int64N((5 * time.Minute).Microseconds())
		row.imported = true
		r.Import([]*Row{new(row)}, row.orderNum)
		r.models[r.tableOf(&row.Call)].add(row, false)
	default:
		r.call()
	}
	r.last++
}

func (r *modelRun) newRow() Row {
	principal := r.random.IntN(1 + r.random.IntN(6)) // the first ones are the largest
	row := Row{Call: *callOf(r.random.IntN(100), strconv.Itoa(principal)), orderNum: r.last + 1, time: r.now}
	row.SetSlot(slot.ID(r.random.IntN(modelSlots)))
	row.SetOfTask(r.random.IntN(8) == 0)
	if row.IsOfTask() && principal%2 == 0 {
		row.SetMethod("/a.B/C")
	}
	row.canonical[0] += byte(r.random.IntN(2))
	if size := r.random.IntN(3 << r.random.IntN(12)); size > 0 {
		row.Reply = slices.Repeat([]byte{byte(size)}, size)
	}
	return row
}

func (r *modelRun) call() {
	row := r.newRow()
	_ = r.Admit(&row.Call, r.now, limitsOf(0)) // ages rows, which must change no result

	want := r.models[r.tasks].get(&row.Call, r.now)
	if want == nil {
		want = r.models[r.calls].get(&row.Call, r.now)
	}
	o := orderstate.OrderInfo{OrderNum: row.orderNum, Time: r.now}
	if got := r.Get(&row.Call, o); !reflect.DeepEqual(got, want) {
		r.t.Fatalf("entry %d has found %+v, want %+v", o.OrderNum, got, want)
	}
	if want != nil {
		return
	}

	// A parked call stores the time of its request.
	if r.random.IntN(10) == 0 {
		o.Time -= r.random.Int64N((3 * time.Minute).Microseconds())
		row.time = o.Time
	}
	trims := r.random.IntN(100) == 0
	if trims {
		o.Quota = uint8(quota.TrimRecords)
	}
	r.Put(&row.Call, o, row.Reply)
	r.models[r.tableOf(&row.Call)].add(row, trims)
}

// reload passes the tables through a checkpoint, in either encoding.
func (r *modelRun) reload() {
	h := &pb.CheckpointHeader{Protocol: format.FirstProtocol + r.random.Uint32N(2), Shard: new(pb.ShardState)}
	finish, _ := r.Save(h)
	finish()
	apply, err := r.Load(h)
	if err != nil {
		r.t.Fatal(err)
	}
	apply()
}

func (r *modelRun) compare(seed uint64, step int) {
	for table, m := range r.models {
		table.settle()

		// Snapshot would mark the blocks as shared, and so no edit would change one in place.
		var got, want []byte
		for _, b := range table.blocks {
			got = append(got, b.data...)
		}
		for _, row := range m.rows {
			want = appendRecord(want, row)
		}
		if string(got) != string(want) || table.Cost() != m.cost() {
			r.t.Fatalf("seed %d, step %d: the table has %d rows that cost %d, and its model %d that cost %d",
				seed, step, table.settled.rows, table.Cost(), len(m.rows), m.cost())
		}
		wantValid(r.t, table)
	}
}
