package tables

import (
	"bytes"
	"fmt"
	"maps"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/wire"
)

var text = wrapperspb.String

func newText() proto.Message { return text("") }

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// newStore returns a DB in which the tables t and tt map each key to itself.
func newStore(t testing.TB, keys ...string) *DB {
	s := filledStore(t, 0, "t", "tt")
	tx := s.Begin(wire.Protocol, nil)
	for _, key := range keys {
		tx.Put("t", key, text(key))
		tx.Put("tt", key, text(key))
	}
	must(t, s.Apply(tx.TakeWrites()))
	return s
}

func encode(t testing.TB, s *DB) []byte {
	var b bytes.Buffer
	must(t, s.Encode(&b))
	return b.Bytes()
}

func checkRows(t *testing.T, tx *Tx, want map[string]string) {
	t.Helper()
	got := map[string]string{}
	for key, m := range tx.Scan(Query{Table: "t"}, newText) {
		got[key] = m.(*wrapperspb.StringValue).Value
	}
	if !maps.Equal(got, want) {
		t.Fatalf("rows = %v, want %v", got, want)
	}
}

func TestTransactionsMatchMap(t *testing.T) {
	s := newStore(t, "a")
	committed := map[string]string{"a": "a"}
	random := rand.New(rand.NewPCG(1, 1))
	for range 100 {
		tx := s.Begin(wire.Protocol, nil)
		pending := maps.Clone(committed)
		view := s.BeginRead(nil)
		viewed := committed
		for range 20 {
			key := fmt.Sprint(random.IntN(200))
			m := text("")
			if want, ok := pending[key]; tx.Get("t", key, m) != ok || m.Value != want {
				t.Fatalf("Get(%q) = %q, want %q, %v", key, m.Value, want, ok)
			}
			if n := random.IntN(4); n == 3 {
				tx.Delete("t", key)
				delete(pending, key)
			} else {
				pending[key] = strings.Repeat("x", n)
				tx.Put("t", key, text(pending[key]))
			}
		}
		checkRows(t, tx, pending)
		if random.IntN(3) > 0 {
			must(t, s.Apply(tx.TakeWrites()))
			committed = pending
		}
		checkRows(t, view, viewed)
		must(t, s.Restore(bytes.NewReader(encode(t, s))))
		checkRows(t, s.Begin(wire.Protocol, nil), committed)
	}
}

func TestKeyedReadIgnoresLaterWrites(t *testing.T) {
	s := newStore(t, "a")
	read := s.BeginRead([]string{"a"})
	tx := s.Begin(wire.Protocol, nil)
	tx.Delete("tt", "a")
	must(t, s.Apply(tx.TakeWrites()))
	if !read.Get("tt", "a", newText()) {
		t.Error("the read observed a later deletion")
	}
}

func TestConcurrentWritesEncodeDeterministically(t *testing.T) {
	s := newStore(t)
	serial := s.Begin(wire.Protocol, nil)
	concurrent := s.Begin(wire.Protocol, nil)
	var wg sync.WaitGroup
	for i := range 20 {
		serial.Put("t", fmt.Sprint(19-i), text("v"))
		wg.Go(func() { concurrent.Put("t", fmt.Sprint(i), text("v")) })
	}
	wg.Wait()
	if !bytes.Equal(serial.TakeWrites(), concurrent.TakeWrites()) {
		t.Error("the encoding depends on the order of the writes")
	}
}

func TestInvalidOperationFailsTransaction(t *testing.T) {
	s := newStore(t, "a")
	large := strings.Repeat("x", MaxValue)
	const invalid, precondition = codes.InvalidArgument, codes.FailedPrecondition
	begin := func(keys ...string) *Tx { return s.Begin(wire.Protocol, keys) }
	for want, c := range map[string]struct {
		code codes.Code
		tx   *Tx
		do   func(*Tx)
	}{
		"key is empty":   {invalid, begin(), func(tx *Tx) { tx.Get("t", "", newText()) }},
		"key has 1025":   {invalid, begin(), func(tx *Tx) { tx.Delete("t", large[:MaxKey+1]) }},
		"too large":      {invalid, begin(), func(tx *Tx) { tx.Put("t", "a", text(large)) }},
		"invalid UTF-8":  {invalid, begin(), func(tx *Tx) { tx.Put("t", "a", text("\xff")) }},
		"value is nil":   {invalid, begin(), func(tx *Tx) { tx.Put("t", "a", (*wrapperspb.StringValue)(nil)) }},
		"not registered": {precondition, begin(), func(tx *Tx) { tx.Delete("u", "a") }},
		"not covered":    {precondition, begin("a"), func(tx *Tx) { tx.Get("t", "b", newText()) }},
		"read-only":      {precondition, s.BeginRead(nil), func(*Tx) {}},
		"stored value": {codes.Internal, begin(), func(tx *Tx) {
			tx.Put("t", "a", wrapperspb.Bytes([]byte{0xff}))
			tx.Get("t", "a", newText())
		}},
		"writes exceed": {codes.ResourceExhausted, begin(), func(tx *Tx) {
			for i := range 17 {
				tx.Put("t", fmt.Sprint(i), text(large[8:]))
			}
		}},
	} {
		c.tx.Put("t", "a", text("changed"))
		c.do(c.tx)
		c.tx.Delete("later", "a")
		if err := c.tx.Err(); status.Code(err) != c.code || !strings.Contains(err.Error(), want) {
			t.Errorf("Err() = %v, want %v with %q", err, c.code, want)
		}
		if c.tx.Get("t", "a", newText()) || c.tx.TakeWrites() != nil {
			t.Errorf("%s: the failed transaction still reads or writes", want)
		}
	}
}

// FuzzRestore also checks that a tool, which declares no tables, can read all rows.
func FuzzRestore(f *testing.F) {
	valid := encode(f, newStore(f, "a", "b/c"))
	for i := range len(valid) + 1 {
		f.Add(valid[:i])
	}
	f.Add(append(valid, 0))
	f.Fuzz(func(t *testing.T, b []byte) {
		s := newStore(t, "old")
		s.catalog = new(Catalog)
		want := encode(t, s)
		if s.Restore(bytes.NewReader(b)) == nil {
			want = b
		}
		if got := encode(t, s); !bytes.Equal(got, want) {
			t.Errorf("rows = %q, want %q", got, want)
		}
	})
}

func FuzzApply(f *testing.F) {
	valid := record{newRowID("t", "a"), nil}.appendTo(record{newRowID("t", "b"), []byte("v")}.appendTo(nil))
	for i := range len(valid) + 1 {
		f.Add(valid[:i])
	}
	f.Fuzz(func(t *testing.T, w []byte) {
		s := newStore(t, "a")
		before := encode(t, s)
		if s.Apply(w) != nil && !bytes.Equal(encode(t, s), before) {
			t.Error("malformed writes changed the store")
		}
		must(t, s.Restore(bytes.NewReader(encode(t, s))))
	})
}

func TestDeletingAMissingRowIsNoWrite(t *testing.T) {
	tx := newStore(t, "a").Begin(wire.Protocol, nil)
	tx.Put("t", "b", text("b"))
	for _, key := range []string{"a", "b", "c"} {
		tx.Delete("t", key)
	}
	if got, want := DescribeWrites(tx.TakeWrites()), `table "t" row "a"`; got != want {
		t.Errorf("wrote %s, want %s", got, want)
	}
}

// The schema record has the names as protobuf strings.
func TestTableNameMustBeUTF8(t *testing.T) {
	if CheckTable("\xff") == nil {
		t.Error("the name is accepted")
	}
}
