package keytext

import (
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/tables"
)

func TestKeyIsShownAsItsNames(t *testing.T) {
	t.Parallel()
	for key, want := range map[understudy.Path]string{
		understudy.Key("BTC/USD"):                  `"BTC/USD"`,
		understudy.Key("ann"):                      `ann`,
		"BTC.~USD//00000000000000000001":           `BTC/USD / #1`,
		understudy.Key("St.Étienne", "a  b"):       `St.Étienne / a  b`,
		understudy.Key("7", 7, -7, "#7", "#x"):     `7 / #7 / #-7 / "#7" / #x`,
		understudy.Key(uint64(math.MaxUint64)):     `#18446744073709551615`,
		understudy.Key(" a", "a / b", `"a"`, "\n"): `" a" / "a / b" / "\"a\"" / "\n"`,
		understudy.Key("\xff"):                     `"\xff"`,
		understudy.Key("--all", "a-"):              `"--all" / a-`,
		"-a//b":                                    `path:"-a//b"`,
		"St.Étienne/a":                             `St.Étienne/a`,
		"a//\t":                                    `path:"a//\t"`,
	} {
		if got := Show(string(key)); got != want {
			t.Errorf("Show(%q) = %s, want %s", key, got, want)
		}
	}
}

func TestKeyIsFoundAsItWasTyped(t *testing.T) {
	t.Parallel()
	for text, want := range map[string][]understudy.Path{
		`BTC/USD`:       {understudy.Key("BTC/USD"), understudy.Key("BTC", "USD")},
		`St.Étienne`:    {understudy.Key("St.Étienne"), "St.Étienne"},
		`St.Étienne/#7`: {understudy.Key("St.Étienne", 7), understudy.Key("St.Étienne", "#7")},
		`#7`:            {understudy.Key(7), understudy.Key("#7")},
		`user200/`:      {"user200"},
		` BTC/USD / `:   {understudy.Key("BTC/USD")},
		`#"BTC/USD"/#7`: {understudy.Key("BTC/USD", 7)},
		`a / b`:         {understudy.Key("a / b"), understudy.Key("a", "b")},
		`BTC/USD / #1`:  {"BTC.~USD//00000000000000000001"},
		`BTC.~USD`:      {understudy.Key("BTC/USD")},
		`BTC/USD/#2`:    {understudy.Key("BTC/USD", 2), "BTC.~USD//00000000000000000002"},
		`Ada/50`:        {understudy.Key("Ada", 50), understudy.Key("Ada", "50"), understudy.Key("Ada/50")},
		`Ada / -50`:     {understudy.Key("Ada", -50)},
		`##chat`:        {understudy.Key("##chat"), understudy.Key("#chat")},
		"a\u00a0/b/c\r": {understudy.Key("a", "b/c"), understudy.Key("a", "b", "c")},
		"Zoe\u0308 / 1": {understudy.Key("Zo\u00eb", 1)},
	} {
		for _, key := range want {
			if !NewQuery(text).CanMean(string(key)) {
				t.Errorf("%q cannot mean %q", text, key)
			}
		}
	}
}

func TestRandomKeyIsFoundByWhatIsShown(t *testing.T) {
	t.Parallel()
	pieces := []string{"a", "7", "-", "/", " ", nameSeparator, ".", "~", "}", "É", "#", `"`, `\`, "<b>", pathPrefix,
		"\x00", "\x01", "\xff", "\u00a0", "\ufffd", "00000000000000000007"}
	random := rand.New(rand.NewPCG(1, 2))
	randomText := func() string {
		var b strings.Builder
		for range 1 + random.IntN(4) {
			b.WriteString(pieces[random.IntN(len(pieces))])
		}
		return b.String()
	}

	for range 20_000 {
		var parts []any
		for range 1 + random.IntN(3) {
			kinds := []any{randomText(), randomText(), understudy.Path(randomText()), int64(random.Uint64())}
			parts = append(parts, kinds[random.IntN(len(kinds))])
		}
		key := string(understudy.Key(parts...))
		if tables.CheckKey(key) != nil {
			continue
		}

		names := []string{randomText(), randomText()}
		for _, separator := range []string{"/", nameSeparator} {
			typed := strings.Join(names, separator)
			_, isReserved := parseUnambiguous(strings.TrimSpace(typed))
			q := NewQuery(typed)
			findsBoth := q.CanMean(tables.Key(typed)) && q.CanMean(tables.Key(names[0], names[1]))
			if !isReserved && !findsBoth {
				t.Fatalf("%q does not find that name, or the names %q", typed, names)
			}
		}
		if got := NewQuery(Unambiguous(key)).Meanings(nil); !slices.Equal(got, []string{key}) {
			t.Fatalf("%s can mean %q", Unambiguous(key), got)
		}
		if exact := Exact(key); !isLegible(exact) || Parse(exact) != key {
			t.Fatalf("the key %q is shown as %q, which a command takes for %q", key, exact, Parse(exact))
		}

		for _, key := range []string{key, tables.EventKey(key, random.Uint64N(1000))} {
			shown := Show(key)
			_, event, _ := AsEvent(Parse(shown))
			if Parse(shown) != key && event != key {
				t.Fatalf("the key %q is shown as %q, which a command takes for %q", key, shown, Parse(shown))
			}
			if !isLegible(shown) || !NewQuery(shown).CanMean(key) {
				t.Fatalf("the key %q is shown as %q, which does not find it", key, shown)
			}
		}
	}
}

func TestQueryFollowsOnlyTheParentsThatExist(t *testing.T) {
	t.Parallel()
	for slashes, wantAsked := range map[int]int{maxSlashes: maxSlashes + 1, 1 << 16: 0} {
		asked := 0
		NewQuery(strings.Repeat("7/", slashes) + "7").Meanings(func(string) bool {
			asked++
			return false
		})
		if asked != wantAsked {
			t.Errorf("a text with %d slashes has asked for %d parents, want %d", slashes, asked, wantAsked)
		}
	}
}

func TestQueryOverlapsTheKeysAboveAndBelowEachMeaning(t *testing.T) {
	t.Parallel()
	q := NewQuery("BTC/USD/7")
	for key, want := range map[understudy.Path]bool{
		"BTC": true, understudy.Key("BTC/USD"): true, understudy.Key("BTC/USD", 7, "fills"): true,
		"BT": false, "BTC/EUR": false, understudy.Key("BTC/USD", 70): false,
	} {
		if got := q.Overlaps(string(key)); got != want {
			t.Errorf("Overlaps(%q) = %t", key, got)
		}
	}
}

func TestKeyArgumentIsFormattedLikeKey(t *testing.T) {
	for text, want := range map[string]string{
		``:              "",
		`a/b/`:          "a/b/",
		`#"BTC/USD"`:    string(understudy.Key("BTC/USD")),
		`#"a\"/"/#7/b`:  string(understudy.Key(`a"/`, 7, "b")),
		`##"a/b"`:       `#"a/b"`,
		`#"a/b`:         `#"a/b`,
		`#"a"b/BTC.~US`: `#"a"b/BTC.~US`,
	} {
		if got := Parse(text); got != want {
			t.Errorf("Parse(%s) = %q, want %q", text, got, want)
		}
	}
}
