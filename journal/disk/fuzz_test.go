package disk

import (
	"bytes"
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
	f.Add(withCRC([]byte(`{"Format":4,"Group":"0"}`)))
	f.Add(state{ResetAt: 1, CompactedTo: 2, Incarnations: []uint64{1, 2},
		Checkpoint: &checkpointFile{Number: 3, Size: 4, CRC: 5}}.encode())
	f.Add(encodeSlot(7))
	f.Add(appendRecord(appendRecord(nil, []byte("a record")), nil))
	f.Add(recordKey(8))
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
		if n, err := parseRecordKey(b); err == nil && !bytes.Equal(recordKey(n), b) {
			t.Errorf("key %x round-trips to %x", b, recordKey(n))
		}
		for rest := b; len(rest) > 0; {
			record, next, err := splitRecord(rest)
			if err != nil {
				break
			}
			if len(record)+len(next) >= len(rest) {
				t.Fatalf("splitRecord of %d bytes returned %d and %d, want fewer in total",
					len(rest), len(record), len(next))
			}
			rest = next
		}
	})
}
