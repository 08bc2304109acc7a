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
	} {
		for _, key := range want {
			if got := Meanings(text); !slices.Contains(got, string(key)) {
				t.Errorf("Meanings(%s) = %q, which lacks %q", text, got, key)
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

		if name := randomText(); !slices.Contains(Meanings(name), tables.Key(name)) {
			t.Fatalf("the name %q finds only %q", name, Meanings(name))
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
			if found := Meanings(shown); !isLegible(shown) || !slices.Contains(found, key) {
				t.Fatalf("the key %q is shown as %q, which finds %q", key, shown, found)
			}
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
