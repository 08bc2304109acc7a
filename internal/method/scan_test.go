package method

import (
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// A scanned key is the one that the handler sees.
func FuzzScanKey(f *testing.F) {
	for _, request := range []string{"", "\n\x01a", "\n\x01a\n\x01b", "\n\x01a\n\x00", "\n\x01a\x08\x01",
		"\n\x01a\x12\x01b", "\n\x01a\x13\n\x01b\x14", "\x8a\x00\x01a", "\n\x05a"} {
		f.Add([]byte(request))
	}
	f.Fuzz(func(t *testing.T, request []byte) {
		var m wrapperspb.StringValue
		if key, ok := scanKey(request, 1); proto.Unmarshal(request, &m) == nil && ok && (key != m.Value || key == "") {
			t.Errorf("scanKey = %q, %v; the handler sees %q", key, ok, m.Value)
		}
	})
}
