package replies

import (
	"errors"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"

	spb "google.golang.org/genproto/googleapis/rpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
)

// A sanitized reply can be stored in a checkpoint, and matches the reply that gRPC would send.
func TestSanitizeMakesRepliesSendable(t *testing.T) {
	t.Parallel()
	const large = wire.MaxMessage
	for _, tt := range []struct {
		name     string
		reply    Reply
		code     codes.Code
		wantText string
	}{
		{"invalid UTF-8 message", Reply{Status: &spb.Status{Code: 5, Message: "no key \xff\xfe"}}, codes.NotFound,
			"no key \uFFFD\uFFFD"},
		{"invalid details",
			Reply{Status: &spb.Status{Code: 5, Message: "no", Details: []*anypb.Any{{TypeUrl: "\xff"}}}},
			codes.NotFound, "no"},
		{"the largest reply", Reply{Payload: make([]byte, large)}, codes.OK, ""},
		{"oversized reply", Reply{Payload: make([]byte, large+1)}, codes.ResourceExhausted,
			"/a.B/C was executed, but its reply has 67108865 bytes"},
		{"oversized header",
			Reply{Payload: make([]byte, 10), Header: metadata.MD{"a-bin": {string(make([]byte, large))}}},
			codes.ResourceExhausted, "67108879 bytes"},
		{"oversized trailer", Reply{Trailer: metadata.MD{"a-bin": {"", string(make([]byte, large))}}},
			codes.ResourceExhausted, "was executed"},
		{"oversized error", Reply{Status: &spb.Status{Code: 5, Message: strings.Repeat("x", large)}},
			codes.ResourceExhausted, "was executed"},
	} {
		r := tt.reply
		r.OrderNum = 7
		r.Sanitize("/a.B/C")
		if err := r.Err(); status.Code(err) != tt.code || err != nil && !strings.Contains(err.Error(), tt.wantText) {
			t.Errorf("%s: unexpected status: %v", tt.name, err)
		}
		p, err := ToProto(orderstate.MessageID{Session: 1, SeqNum: 1}, &r)
		if err == nil {
			_, err = proto.Marshal(p)
		}
		if err != nil || p.GetOrderNum() != 7 || proto.Size(p) > wire.MaxMessage+1<<10 {
			t.Errorf("%s: cannot be stored in a checkpoint: %d bytes, err = %v", tt.name, proto.Size(p), err)
		}
	}
	err := MarshalError("/a.B/C", errors.New("proto:\u00a0no\xff"))
	if want := "understudy: marshal reply of /a.B/C: proto: no\uFFFD"; status.Convert(err).Message() != want {
		t.Errorf("errMarshal = %v, want %q", err, want)
	}
}
