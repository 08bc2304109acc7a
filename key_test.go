package understudy_test

import (
	"slices"
	"testing"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestKeyEscapesEverythingButAPath(t *testing.T) {
	t.Parallel()
	type userID string
	type uuid [2]byte
	key := understudy.Key("a/b", "c")
	for _, tt := range []struct{ got, want understudy.Path }{
		{understudy.Key(key), "a.~b/c"},
		{understudy.Key(key, "d/e"), understudy.Key("a/b", "c", "d/e")},
		{understudy.Key("d", key), "d/a.~b/c"},
		{understudy.Key(string(key)), "a.}~b.~c"},
		{understudy.Key(userID("a/b")), "a.~b"},
		{understudy.Key(uuid{1, 0xab}), "01ab"},
		{understudy.Key([]byte{1, 0xab}), "01ab"},
	} {
		if tt.got != tt.want {
			t.Errorf("got %q, want %q", tt.got, tt.want)
		}
	}
}

func TestInvalidPartMakesTheWholeKeyInvalid(t *testing.T) {
	t.Parallel()
	for _, part := range []any{understudy.Path(""), understudy.Key(""), [0]byte{}, [1]int{}, nil} {
		if key := understudy.Key("a", part); tables.CheckKey(string(key)) == nil {
			t.Errorf("the part %#v gives the valid key %q", part, key)
		}
	}
}

func TestScanOptionsAcceptPathsAndByteArrays(t *testing.T) {
	t.Parallel()
	devices := understudy.NewTable[*wrapperspb.BytesValue]("devices")
	byID := understudy.NewIndex(devices, 0, "value")
	ctx := understudytest.Context(t, devices, byID)
	devices.Put(ctx, "a", wrapperspb.Bytes([]byte{1, 2}))
	devices.Put(ctx, "b", wrapperspb.Bytes([]byte{1, 2}))
	devices.Put(ctx, "c", wrapperspb.Bytes([]byte{3, 4}))

	keys := byID.ScanKeys(ctx, "", understudy.Equal([2]byte{1, 2}), understudy.After(understudy.Key("a")))
	if got := slices.Collect(keys); !slices.Equal(got, []understudy.Path{"b"}) {
		t.Errorf("got %q, want b", got)
	}
}
