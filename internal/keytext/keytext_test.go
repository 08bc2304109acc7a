package main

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
		understudy.Key("BTC/USD"):                  `BTC/USD`,
		understudy.Key("St.Étienne", "a  b"):       `St.Étienne / a  b`,
		understudy.Key("7", 7, -7, "#7", "#x"):     `7 / #7 / #-7 / "#7" / #x`,
		understudy.Key(uint64(math.MaxUint64)):     `#18446744073709551615`,
		understudy.Key(" a", "a / b", `"a"`, "\n"): `" a" / "a / b" / "\"a\"" / "\n"`,
		understudy.Key("\xff"):                     `"\xff"`,
		"St.Étienne/a":                             `St.Étienne/a`,
		"a//\t":                                    `path:"a//\t"`,
	} {
		if got := showKey(string(key)); got != want {
			t.Errorf("showKey(%q) = %s, want %s", key, got, want)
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
		`BTC.~USD`:      {understudy.Key("BTC/USD")},
	} {
		for _, key := range want {
			if got := keysMeantBy(text); !slices.Contains(got, string(key)) {
				t.Errorf("keysMeantBy(%s) = %q, which lacks %q", text, got, key)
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

		shown := showKey(key)
		if found := keysMeantBy(shown); !isLegible(shown) || !slices.Contains(found, key) {
			t.Fatalf("the key %q is shown as %q, which finds %q", key, shown, found)
		}
	}
}
