package disk

import (
	"bytes"
	"math"
	"os"
	"reflect"
	"testing"
)

// FuzzDecode checks that every value that a file decoder accepts survives a round trip.
func FuzzDecode(f *testing.F) {
	owner, err := encodeOwner(testOwner, Sync)
	if err != nil {
		f.Fatal(err)
	}
	f.Add(owner)
	f.Add(withCRC([]byte(`{"Format":5,"Group":"0"}`)))
	f.Add(state{ResetAt: 1, CompactedTo: 2, Incarnations: []uint64{1, 2},
		Checkpoint: &checkpointFile{Number: 3, Size: 4, CRC: 5}}.encode())
	f.Add(encodeSlot(7))
	f.Add([]byte(segment(8).name()))
	records, err := os.ReadFile("testdata/format5/log/" + segment(1).name())
	if err != nil {
		f.Fatal(err)
	}
	f.Add(records)
	f.Fuzz(func(t *testing.T, b []byte) {
		if o, d, err := decodeOwner(b); err == nil {
			again, err := encodeOwner(o, Sync)
			must(t, err)
			if o2, _, err := decodeOwner(again); err != nil || !reflect.DeepEqual(o, o2) {
				t.Errorf("owner %+v (%s) round-trips to %+v: %v", o, d, o2, err)
			}
		}
		if s, err := decodeState(b); err == nil {
			if s2, err := decodeState(s.encode()); err != nil || !reflect.DeepEqual(s, s2) {
				t.Errorf("state %+v round-trips to %+v: %v", s, s2, err)
			}
		}
		if upTo, ok := decodeSlot(b); ok && !bytes.Equal(encodeSlot(upTo), b) {
			t.Errorf("slot %x round-trips to %x", b, encodeSlot(upTo))
		}
		if s, ok := parseSegment(string(b)); ok && s.name() != string(b) {
			t.Errorf("segment name %q round-trips to %q", b, s.name())
		}

		size := int64(0)
		end, err := segment(1).read(bytes.NewReader(b), math.MaxUint64, func(_ uint64, data []byte) error {
			size += int64(numberSize + len(data))
			return nil
		})
		fits := size <= end.offset && end.offset <= int64(len(b))
		if err == nil && !fits {
			t.Errorf("a segment of %d bytes has %d bytes of records, and ends at %d", len(b), size, end.offset)
		}
	})
}
