package slot

import (
	"hash/crc32"
	"slices"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestSlotIsChecksumOfPrefix(t *testing.T) {
	if got, want := Of("123456789"), ID(0xe3069283%Count); got != want { // the check value of CRC-32C
		t.Errorf("Of = %d, want %d", got, want)
	}
	for _, key := range []string{"a", "a/", "a/b/c", "/a", "\xff\x00/x"} {
		if got, want := Of(key), ID(crc32.Checksum([]byte(Prefix(key)), castagnoli)%Count); got != want {
			t.Errorf("Of(%q) = %d, want %d", key, got, want)
		}
	}
}

func TestKeysMustSharePrefix(t *testing.T) {
	if id, err := OfKeys([]string{"a", "a/1", "a/2/3"}); id != Of("a") || err != nil {
		t.Errorf("OfKeys = %d, %v", id, err)
	}
	if _, err := OfKeys([]string{"a/1", "ab/1"}); status.Code(err) != codes.InvalidArgument {
		t.Errorf("OfKeys of different prefixes: %v", err)
	}
}

func TestSet(t *testing.T) {
	var s, other Set
	for _, id := range []ID{Count - 1, 64, 63, 0, 7} {
		s.Add(id)
	}
	s.Remove(7)
	if got := slices.Collect(s.All()); !slices.Equal(got, []ID{0, 63, 64, Count - 1}) || s.Len() != 4 || s.Has(7) {
		t.Errorf("set = %v", got)
	}
	if other.Add(1); s.Overlaps(&other) {
		t.Error("disjoint sets overlap")
	}
	if other.Add(64); !s.Overlaps(&other) {
		t.Error("sets with a common slot do not overlap")
	}
}
