package formats

import (
	"context"
	"fmt"
	"math"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/test/sim/formats/programpb"
)

// No replica stores a view. But a deterministic handler's output depends on its order and on the
// tokens of its pages, and the quota admits a call by an estimate of its entries.

// A viewKey has each kind of column.
type viewKey struct {
	Flag bool
	Text string `sort:"desc"`
	Wide float64
	Time time.Time
	Data []byte
	Size uint64
}

// A row with this text makes the function of byFields panic.
const poisonText = "poison"

var (
	byFields = understudy.NewIndexFunc(rowTables[plainTable], 1, func(_ understudy.Path, r *row) (viewKey, bool) {
		if r.GetText() == poisonText {
			panic("view")
		}
		key := viewKey{r.GetFlag(), r.GetText(), r.GetWide(), r.GetTime().AsTime(), r.GetData(), r.GetNumber()}
		return key, r.GetZigzag() == 0
	})
	byText = understudy.NewIndexFunc(rowTables[plainTable], 0, func(_ understudy.Path, r *row) (string, bool) {
		return r.GetLeft(), true
	})
	sums = []*understudy.Sum[string]{
		understudy.NewSum(rowTables[plainTable], 1, signedByText),
		understudy.NewSum(rowTables[plainTable], 0, signedByText),
	}
	viewDeclarations = []understudy.Declaration{byFields, byText, sums[0], sums[1]}
)

func signedByText(_ understudy.Path, r *row) (string, int64, bool) {
	return r.GetText(), r.GetSigned(), r.GetZigzag() == 0
}

// A pager is the method Page of a table or an index.
type pager func(context.Context, understudy.Path, int32, string, ...understudy.ScanOption) ([]*row, string)

// The targets of the operations on pages.
const (
	tablePages = iota
	fieldPages
	textPages
	indexPages
)

var pagers = []pager{rowTables[plainTable].Page, byFields.Page, byText.Page, indexes[0].Page}

func (h *handler) useView(ctx context.Context, verb string, o *op) {
	key := understudy.Path(o.GetKey())
	switch verb {
	case "pages": // of n rows
		for token, isFirst := "", true; token != "" || isFirst; isFirst = false {
			var rows []*row
			rows, token = pagers[o.GetTarget()](ctx, key, int32(o.GetN()), token, scanOptions(o, nil)...)
			h.noteRow(token, &row{Rows: rows})
		}
	case "foreign":
		_, token := pagers[tablePages](ctx, key, 1, "")
		pagers[fieldPages](ctx, key, 1, token)
	case "totals":
		sum := sums[o.GetTarget()]
		h.note(sum.Get(ctx, key, "t0"))
		for group, total := range sum.Scan(ctx, key, scanOptions(o, nil)...) {
			h.note(group, total.Count, total.Sum)
		}
	}
}

// viewRow returns the i-th of several rows that tie in some columns.
func viewRow(i int) *row {
	return &row{Flag: i%2 == 0, Text: fmt.Sprint("t", i%3), Wide: []float64{-1.5, 0, math.Inf(1), 2}[i%4],
		Time: timestamppb.New(time.Unix(int64(i%5-2), int64(i))), Number: uint64(i), Signed: int64(i - 20),
		Zigzag: int32(i % 7 / 6), Choice: &programpb.Row_Left{Left: fmt.Sprint("l\x00", i%9)}}
}

// runViews reads each view in both directions, also after a restart has derived it again.
func runViews(r *recorder) {
	readAll := func() {
		for _, options := range [][]*op{nil, {do("option.reverse", "", 0)}} {
			for _, size := range []int{0, 7} {
				pages := func(target int, key string) *op { return at(target, do("view.pages", key, size, options...)) }
				r.call("Run", labeled("pages", pages(tablePages, "a"), pages(fieldPages, "a"), pages(indexPages, "a")))
				r.call("Global", onA(pages(textPages, "")))
			}
			r.run(at(0, do("view.totals", "a", 0, options...)))
			r.call("Global", onA(at(1, do("view.totals", "", 0, options...))))
		}
	}

	for _, root := range []string{"a", "b"} {
		var puts []*op
		for i := range format.DefaultPageSize + 10 {
			key := fmt.Sprint(root, "/", i)
			puts = append(puts, putRow(plainTable, key, viewRow(i)), putRow(indexedTable, key, viewRow(i)))
		}
		r.call("Run", on(root, puts...))
	}
	readAll()

	// A call sees its own writes.
	r.run(putRow(plainTable, "a/1", viewRow(100)), do("row.delete", "a/2", 0), at(0, do("view.totals", "a", 0)),
		at(fieldPages, do("view.pages", "a", 9)))

	// These calls fail, unless their values are small enough.
	r.call("Run", labeled("foreign token", do("view.foreign", "a", 0)))
	r.run(at(tablePages, do("view.pages", "a", -1)))
	r.call("Run", labeled("panicking view", putRow(plainTable, "a/poison", &row{Text: poisonText})))
	for _, d := range around {
		left := &programpb.Row_Left{Left: strings.Repeat("x", format.MaxComputedValues-2+d)}
		r.call("Run", labeled("large values", putRow(plainTable, "a/large", &row{Choice: left})))
	}
	largest := &row{Text: "t0", Signed: math.MaxInt64}
	r.run(putRow(plainTable, "a/max1", largest), putRow(plainTable, "a/max2", largest))
	r.call("Run", labeled("overflow", at(0, do("view.totals", "a", 0))))
	r.run(do("row.delete", "a/max1", 0), do("row.delete", "a/max2", 0))

	r.restart()
	readAll()
}

// runViewsInFullGroup writes ever more small rows in one call, whose entries cost more than they.
// It then updates a row above the quota, where only the primary knows whether a view grows.
func runViewsInFullGroup(r *recorder) {
	for rows := 1; rows <= 512; rows *= 2 {
		var puts []*op
		for i := range rows {
			puts = append(puts, putRow(plainTable, fmt.Sprint("a/", i), viewRow(i)))
		}
		r.call("Run", labeled("refused for views", puts...))
		r.run(clearA)
	}

	// The smaller row is the one that the views include.
	included := putRow(plainTable, "a/updated", &row{Text: "t"})
	omitted := putRow(plainTable, "a/updated", &row{Text: "t", Zigzag: 1})
	r.run(included)
	r.call("Finish", on("ballast", at(indexedTable, do("row.fill", "ballast/row", smallQuota))))
	r.call("Run", labeled("shrinks a view", omitted))
	r.call("Run", labeled("grows a view", included))
	r.open(r.callContext(callTimeout), "Serve", onA(included))
	time.Sleep(time.Second) // of fake time, in which the quota refuses the stream
}
