package tables

import (
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// awkwardNames returns all names of up to four characters from those around the escapes, in order.
func awkwardNames() []string {
	names := []string{""}
	for i := 0; utf8.RuneCountInString(names[i]) < 4; i++ {
		for _, c := range "\x00\x01\x02-./0|}~é" {
			names = append(names, names[i]+string(c))
		}
	}
	slices.Sort(names)
	return names[1:]
}

func TestEveryNameIsOneSegmentThatKeepsItsOrder(t *testing.T) {
	previous := ""
	for _, name := range awkwardNames() {
		key := Key(name)
		if err := CheckKey(key); err != nil || segments(key) != 1 || !utf8.ValidString(key) {
			t.Fatalf("Key(%q) = %q, with the error %v; want one valid segment", name, key, err)
		}
		if key <= previous {
			t.Fatalf("Key(%q) = %q does not sort after %q", name, key, previous)
		}
		if got, want := SplitKey(Key(name, "x", name)), []string{name, "x", name}; !slices.Equal(got, want) {
			t.Fatalf("SplitKey() = %q, want %q", got, want)
		}
		previous = key
	}
}

func TestOrdinaryNameIsItsOwnKey(t *testing.T) {
	for _, name := range []string{"BTC-USD", "ann@example.com", "100% a+b=c", "~ann", "Zoë", "東京", `a\b`, ".."} {
		if key := Key(name); key != name {
			t.Errorf("Key(%q) = %q", name, key)
		}
	}
}

func TestKeyErrorNamesOneCauseAndTheTable(t *testing.T) {
	s, err := indexedDB(text(""))
	must(t, err)
	for _, c := range []struct{ key, want string }{
		{"", `invalid key for table "t": key is empty`},
		{Key("a", ""), `invalid key for table "t": a name is empty`},
		{Key("a", []byte{}), `invalid key for table "t": a name is empty`},
		{Key("a", 1.5), `invalid key for table "t": an argument of understudy.Key has an unsupported type`},
		{"a\x00", `invalid key for table "t": key has a zero byte`},
		{strings.Repeat("a", MaxKey+1), `invalid key for table "t": key has 1025 bytes, the maximum is 1024`},
		{strings.Repeat("a/", MaxSegments) + "a", `invalid key for table "t": key has 65 segments, the maximum is 64`},
		{"b", `key "b" is not covered by the call's keys ["a"]; ` +
			"build it with understudy.Key, or change the method's key option"},
	} {
		tx := s.Begin(wire.Protocol, []string{"a"})
		tx.Delete("t", c.key)
		if got := status.Convert(tx.Err()).Message(); got != "understudy: "+c.want {
			t.Errorf("key %.20q: got %q, want %q", c.key, got, c.want)
		}
	}
}

func TestKeyErrorKeepsItsTextInTheFirstProtocol(t *testing.T) {
	s, err := indexedDB(text(""))
	must(t, err)
	tx := s.Begin(format.FirstProtocol, nil)
	tx.Delete("t", "")
	if got := status.Convert(tx.Err()).Message(); got != "understudy: invalid key: key is empty" {
		t.Errorf("got %q", got)
	}
}

// A migration has no key option that its author could change.
func TestKeyErrorOfAMigrationNamesItsOwnRemedy(t *testing.T) {
	s, err := indexedDB(text(""))
	must(t, err)
	tx := s.Begin(wire.Protocol, []string{"a"})
	tx.IsMigration = true
	tx.Delete("t", "b")
	if got := status.Convert(tx.Err()).Message(); !strings.Contains(got, "move them in a method without keys") {
		t.Errorf("got %q", got)
	}
}
