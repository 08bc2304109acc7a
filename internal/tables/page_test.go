package tables

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/typepb"

	"github.com/understudy-rpc/understudy/internal/slot"
)

// pageLengths returns the number of rows in each page of q.
func pageLengths(t *testing.T, db *DB, q Query, size int) (lengths []int) {
	tx := db.BeginRead(nil)
	for req := (PageRequest{Size: size}); req.Token != "" || lengths == nil; {
		rows, next := tx.Page(q, req, emptyField)
		lengths = append(lengths, len(rows))
		req.Token = next
	}
	must(t, tx.Err())
	return lengths
}

func TestPageIsLimitedInRowsAndBytes(t *testing.T) {
	t.Parallel()
	db := fieldDB(t)
	for i := range 1010 {
		putField(t, db, Key("many", i), new(typepb.Field))
	}
	for i, kib := range []int{400, 400, 400, 2000, 1} {
		putField(t, db, Key("large", i), &typepb.Field{Name: strings.Repeat("n", kib<<10)})
	}

	for _, c := range []struct {
		key  string
		size int
		want []int
	}{
		{"many", 0, append(slices.Repeat([]int{50}, 20), 10)},
		{"many", 505, []int{505, 505}},
		{"many", 1 << 30, []int{1000, 10}},
		{"large", 10, []int{2, 1, 1, 1}},
		{"none", 10, []int{0}},
	} {
		if got := pageLengths(t, db, Query{Table: "t", Key: c.key}, c.size); !slices.Equal(got, c.want) {
			t.Errorf("%s with size %d: got pages of %v rows, want %v", c.key, c.size, got, c.want)
		}
	}
}

func TestTokenOfAnotherListIsRefused(t *testing.T) {
	t.Parallel()
	byName := &Index{Table: "t", Depth: 1, Fields: []string{"name"}}
	computed := newComputed(1, numberByName)
	db := fieldDB(t, byName, computed)
	for i := range 3 {
		putField(t, db, Key("a", i), &typepb.Field{Name: "x"})
	}
	q := Query{Table: "t", Key: "a", Index: byName, Equal: []any{"x"}}
	_, token := db.BeginRead(nil).Page(q, PageRequest{Size: 1}, emptyField)
	page := func(q Query, req PageRequest) error {
		tx := db.BeginRead(nil)
		tx.Page(q, req, emptyField)
		return tx.Err()
	}

	for _, change := range []func(*Query){
		func(q *Query) { q.Key = "b" },
		func(q *Query) { q.Index = computed },
		func(q *Query) { q.Equal = []any{"y"} },
		func(q *Query) { q.Reverse = true },
		func(q *Query) { *q = Query{Table: "t", Key: "a"} },
	} {
		other := q
		change(&other)
		checkError(t, page(other, PageRequest{Token: token}), codes.InvalidArgument, "page token")
	}
	for _, damaged := range []string{"%", "AAAA", token[1:], token[:len(token)-1], token + "A", token + "\n"} {
		checkError(t, page(q, PageRequest{Token: damaged}), codes.InvalidArgument, "page token")
	}
	checkError(t, page(q, PageRequest{Size: -1}), codes.InvalidArgument, "page size")

	q.Before = []any{Key("a", 2)}
	must(t, page(q, PageRequest{Size: 7, Token: token}))
}

func TestTokenIsValidInAReleaseWithOtherIndexes(t *testing.T) {
	t.Parallel()
	q := Query{Table: "t", Index: newComputed(0, numberByName)}
	var tokens []string
	for _, db := range []*DB{fieldDB(t, q.Index), fieldDB(t, newComputed(0, constant("x")), q.Index)} {
		putField(t, db, "a", new(typepb.Field))
		putField(t, db, "b", new(typepb.Field))
		_, token := db.BeginRead(nil).Page(q, PageRequest{Size: 1}, emptyField)
		tokens = append(tokens, token)
	}
	if tokens[0] == "" || tokens[0] != tokens[1] {
		t.Errorf("the releases have the tokens %q", tokens)
	}
}

func TestForgedTokenOnlyNarrowsTheScan(t *testing.T) {
	t.Parallel()
	x := newComputed(1, numberByName)
	db := fieldDB(t, x)
	for _, key := range []string{"a/0/1", "a/1", "a/1/1", "a/1/2", "a/10/1", "a/2/1"} {
		for _, name := range []string{"w", "x", "y"} {
			putField(t, db, key+name, &typepb.Field{Name: name, JsonName: key + name})
		}
	}

	for _, q := range []Query{{Key: "a/1"}, {Key: "a", Index: x, Equal: []any{"x"}}} {
		for _, q.Reverse = range []bool{false, true} {
			q.Table = "t"
			tx := db.BeginRead(nil)
			allowed := keysOf(tx, q)
			c, err := tx.open(q)
			must(t, err)

			for _, position := range []string{"\x00", "a", "a/0", "a/1/1x", "a/3", "w", "x", "z", "\xff\xff"} {
				rows, _ := tx.Page(q, PageRequest{Token: c.encodeToken(q, position)}, emptyField)
				must(t, tx.Err())
				for _, row := range rows {
					if key := row.(*typepb.Field).GetJsonName(); !slices.Contains(allowed, key) {
						t.Errorf("%+v: the position %q reaches row %q", q, position, key)
					}
				}
			}
		}
	}
}

func TestPageContinuesAfterADeletedRow(t *testing.T) {
	t.Parallel()
	db := fieldDB(t)
	for i := range int32(3) {
		putField(t, db, fmt.Sprint("a/", i), &typepb.Field{Number: i})
	}
	q := Query{Table: "t", Key: "a"}
	_, token := db.BeginRead(nil).Page(q, PageRequest{Size: 2}, emptyField)
	must(t, db.Apply(Row{Table: "t", Key: "a/0"}.Writes()))
	must(t, db.Apply(Row{Table: "t", Key: "a/1"}.Writes()))

	rows, next := db.BeginRead(nil).Page(q, PageRequest{Token: token}, emptyField)
	if len(rows) != 1 || rows[0].(*typepb.Field).GetNumber() != 2 || next != "" {
		t.Errorf("got %v and the token %q, want only the last row", rows, next)
	}
}

// A position says nothing about the rows of other slots. With it, a list would silently skip those
// that sort before it.
func TestTokenOfAllKeysIsValidOnlyForTheSameSlots(t *testing.T) {
	t.Parallel()
	x := newComputed(0, numberByName)
	db := fieldDB(t, x)
	for _, key := range []string{"a/1", "a/2", "b/1", "b/2"} {
		putField(t, db, key, new(typepb.Field))
	}
	resume := func(q Query, before, after *slot.Share) error {
		db.SetOwned(before)
		_, token := db.BeginRead(nil).Page(q, PageRequest{Size: 1}, emptyField)
		db.SetOwned(after)
		tx := db.BeginRead(nil)
		tx.Page(q, PageRequest{Token: token}, emptyField)
		return tx.Err()
	}

	for _, q := range []Query{{Table: "t"}, {Table: "t", Index: x}} {
		checkError(t, resume(q, shareOf("b"), shareOf("a")), codes.InvalidArgument, "page token")
		checkError(t, resume(q, shareOf("b"), shareOf("a", "b")), codes.InvalidArgument, "page token")
		checkError(t, resume(q, nil, shareOf("b")), codes.InvalidArgument, "page token")
		must(t, resume(q, shareOf("b"), shareOf("b")))
		must(t, resume(q, nil, &slot.Share{Set: *slot.All()}))
	}
	must(t, resume(Query{Table: "t", Key: "b"}, shareOf("b"), shareOf("a", "b")))
}
