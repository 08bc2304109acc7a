package forward

import (
	"reflect"
	"testing"

	"google.golang.org/grpc/metadata"
)

func FuzzDecodeReader(f *testing.F) {
	valid := Reader{Unverified: true, Peer: "{}", Metadata: metadata.MD{"a-bin": {"\xff", ""}}}.Encode()
	for size := range len(valid) + 1 {
		f.Add(valid[:size])
	}
	f.Fuzz(func(t *testing.T, encoded string) {
		want, err := DecodeReader(encoded)
		if err != nil {
			return
		}
		if got, err := DecodeReader(want.Encode()); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("got %v, %v; want %v", got, err, want)
		}
		if size := len(want.Encode()); want.Size() != size {
			t.Errorf("Size returned %d, want %d", want.Size(), size)
		}
	})
}
