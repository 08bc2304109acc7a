package election

import (
	"errors"
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/internal/testutil/corpus"
)

var a255 = Member{Name: "a", Incarnation: 255}

func TestValidName(t *testing.T) {
	t.Parallel()
	for name, ok := range map[string]bool{
		"a": true, "replica-1.example": true, "répliqué": true, "two words": true, strings.Repeat("x", 128): true,
		"": false, "a/b": false, "/": false, "a?b": false, "a#b": false, "100%": false, "tab\t": false,
		"nul\x00": false, "\xff": false, "soft\u00adhyphen": false,
		strings.Repeat("x", 129): false,
	} {
		err := ValidName(name)
		if (err == nil) != ok {
			t.Errorf("ValidName(%q) = %v, want ok %v", name, err, ok)
		}
		var invalid *InvalidError
		if err != nil && !errors.As(err, &invalid) {
			t.Errorf("ValidName(%q) = %T, want *InvalidError", name, err)
		}
	}
}

func TestRegistrationRoundTrip(t *testing.T) {
	t.Parallel()
	k := keysOf(DefaultPrefix, "greeter")
	want := []Replica{
		{Member: Member{Name: "a", Incarnation: math.MaxUint64}, Addr: "host:1", PeerAddr: "host:2", Host: "machine",
			RecoveredFrom: 9, Passive: true, Versions: "2,1", Protocol: 2},
		{Member: Member{Name: "c", Incarnation: 1}, Addr: "[::1]:3"},
	}
	all := entries{k.prefix + "future": {value: "\xff"}}
	for _, r := range want {
		all[k.replica(r.Name)] = entry{value: encodeReplica(r)}
	}
	if got, ignored, err := k.decode(all, 42); err != nil || len(ignored) > 0 || !slices.Equal(got.Replicas, want) {
		t.Errorf("decode = %+v, %v, %v\nwant %+v", got.Replicas, ignored, err, want)
	}
}

// Other library versions and external tools depend on the stored format.
func TestStoredFormat(t *testing.T) {
	t.Parallel()
	for got, want := range map[string]string{
		encodeReplica(Replica{Member: a255, Addr: "h:1",
			PeerAddr: "h:2"}): `{"Op":0,"Addr":"h:1","Metadata":{"incarnation":"255","peerAddr":"h:2"}}`,
		keysOf(DefaultPrefix, "g").record():     "/understudy/g/record",
		keysOf(DefaultPrefix, "g").replica("a"): "/understudy/g/replicas/a",
		a255.String():                           "a#ff",
		Member{}.String():                       "none",
	} {
		if got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

func TestMalformedRegistrationsAreIgnored(t *testing.T) {
	t.Parallel()
	k := keysOf(DefaultPrefix, "g")
	valid := encodeReplica(Replica{Member: a255, Addr: "h:1"})
	for _, tt := range []struct{ name, value string }{
		{"a", valid + strings.Repeat(" ", maxRegistration)},
		{"a", "[]"},
		{"a", `{"Op":1,"Addr":"h:1","Metadata":{"incarnation":"1"}}`},
		{"a", `{"Addr":"","Metadata":{"incarnation":"1"}}`},
		{"a", `{"Addr":"h:1","Metadata":"1"}`},
		{"a/b", valid},
		{"\x00", valid},
	} {
		c, ignored, err := k.decode(entries{k.replica(tt.name): {value: tt.value}}, 1)
		if err != nil || len(ignored) != 1 || ignored[0].Key != k.replica(tt.name) || len(c.Replicas) != 0 {
			t.Errorf("%s = %.40q: decode = %+v, %v, %v; want it ignored", tt.name, tt.value, c, ignored, err)
		}
	}
}

// Any registration that decodes must survive a round trip. Package record fuzzes the record.
func FuzzDecode(f *testing.F) {
	corpus.Add(f)
	f.Add("replicas/a", []byte(encodeReplica(Replica{Member: a255, Addr: "h:1", PeerAddr: "h:2"})))
	f.Add("record", []byte(`{"group":{"id":"1"}}`))
	f.Fuzz(func(t *testing.T, rest string, value []byte) {
		k := keysOf(DefaultPrefix, "g")
		c, _, _ := k.decode(entries{k.prefix + rest: {value: string(value)}}, 1)
		for _, r := range c.Replicas {
			if got, err := decodeReplica(r.Name, encodeReplica(r)); err != nil || got != r {
				t.Errorf("%q = %q decodes to %+v, which encodes and decodes to %+v, %v", rest, value, r, got, err)
			}
		}
	})
}
