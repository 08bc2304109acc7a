package slot

import (
	"fmt"
	"hash/crc32"
	"slices"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestSlotIsMixedChecksumOfRoot(t *testing.T) {
	if got := mix(1); got != 0x514e28b7 { // MurmurHash3 of no data with seed 1
		t.Errorf("mix(1) = %#x", got)
	}
	if got, want := Of("123456789"), ID(mix(0xe3069283)%Count); got != want { // the check value of CRC-32C
		t.Errorf("Of = %d, want %d", got, want)
	}
	for _, key := range []string{"a", "a/", "a/b/c", "/a", "\xff\x00/x"} {
		if got, want := Of(key), ID(mix(crc32.Checksum([]byte(Root(key)), castagnoli))%Count); got != want {
			t.Errorf("Of(%q) = %d, want %d", key, got, want)
		}
	}
}

// With a plain CRC, every bit of the slot is either equal in all of these keys or in exactly half.
func TestSimilarKeysSpreadOverTwoShards(t *testing.T) {
	const sets = 1000
	for _, bit := range []ID{1, Count / 2} {
		unsplit := 0
		for set := range sets {
			ones := 0
			for i := range 8 {
				ones += int(Of(fmt.Sprintf("%.0d%d", set, i)) & bit / bit)
			}
			if ones%8 == 0 {
				unsplit++
			}
		}
		if unsplit > sets/50 { // 1 in 128 by chance
			t.Errorf("bit %#x is equal for %d of %d sets of 8 consecutive keys", bit, unsplit, sets)
		}
	}
}

func TestKeyCoversWholeSegments(t *testing.T) {
	for other, want := range map[string]bool{"a/1": true, "a/1/x": true, "a/1/": true, "a/10": false, "a": false} {
		if Covers("a/1", other) != want || !Covers("", other) {
			t.Errorf("Covers(a/1, %q) is not %v, or the empty key does not cover it", other, want)
		}
	}
}

func TestKeysMustShareRoot(t *testing.T) {
	if id, err := OfKeys([]string{"a", "a/1", "a/2/3"}); id != Of("a") || err != nil {
		t.Errorf("OfKeys = %d, %v", id, err)
	}
	if _, err := OfKeys([]string{"a/1", "ab/1"}); status.Code(err) != codes.InvalidArgument {
		t.Errorf("OfKeys of different roots: %v", err)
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
	other.Add(1)
	if s.Overlaps(&other) {
		t.Error("disjoint sets overlap")
	}
	other.Add(64)
	if !s.Overlaps(&other) {
		t.Error("sets with a common slot do not overlap")
	}
}
