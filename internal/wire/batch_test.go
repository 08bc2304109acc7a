package wire

import (
	"bytes"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func FuzzUnmarshalRequest(f *testing.F) {
	plain := &pb.Frame{Group: 1, Session: 2, SeqNum: 300, Outstanding: 4, Method: "/a/b", Message: []byte("x"),
		Level: pb.Level_LEVEL_STABLE, TimeoutUs: 9}
	many, _ := proto.Marshal(&pb.AttachRequest{Frames: slices.Repeat([]*pb.Frame{plain}, maxSharedFrames+1)})
	f.Add(many)
	mixed, _ := proto.Marshal(&pb.AttachRequest{Tick: 1,
		Frames: []*pb.Frame{plain, plain, {}, {Method: "/a/c"}, {Relay: true, After: 1, RemainingBytes: 2}, plain}})
	for i := range mixed {
		f.Add(mixed[:i+1])
		f.Add(slices.Concat(mixed[:i], []byte{0xff}, mixed[i+1:]))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		got := new(pb.AttachRequest)
		want := new(pb.AttachRequest)
		buf := bytes.Clone(b)
		err := unmarshalRequest(got, buf)
		wantErr := proto.Unmarshal(b, want)
		clear(buf) // the codec reuses it
		if (err == nil) != (wantErr == nil) || err == nil && !proto.Equal(got, want) {
			t.Errorf("got %v, %v; want %v, %v", got, err, want, wantErr)
		}
	})
}
