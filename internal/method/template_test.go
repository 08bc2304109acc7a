package method

import (
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func TestTemplateKeys(t *testing.T) {
	const inProject = "frames.method:{project=projects/*}/**"
	for _, c := range []struct{ option, request, want string }{
		{inProject, `frames {method: "projects/b/x"} frames {method: "projects/a"} frames {method: "projects/b/y"}`,
			"projects.~a projects.~b"},
		{"tick, frames.method: */{p}/{rest=**}", `tick: 7 frames {method: "projects/a.~/x/y"}`,
			tables.Key(7) + " " + tables.Key("a.~", "x/y")},

		// Replicas of different releases compare this text.
		{inProject, `frames {method: "folders/f"}`, `understudy: invalid key in ` +
			`"frames.method:{project=projects/*}/**": the field does not match the template`},
	} {
		o, err := Declarations{attach: {Key: SplitKey(c.option)}}.Resolve(attach, nil)
		m := new(pb.AttachRequest)
		if err != nil || prototext.Unmarshal([]byte(c.request), m) != nil {
			t.Fatal(c, err)
		}

		encoded, _ := proto.Marshal(m)
		keys, err := o.Keys(encoded)
		if got := strings.Join(keys, " ") + status.Convert(err).Message(); got != c.want {
			t.Errorf("%s of {%s} = %q, want %q", c.option, c.request, got, c.want)
		}
	}
}

func TestInvalidTemplatesAndFirstMessagesAreRefused(t *testing.T) {
	clientStream := &grpc.StreamDesc{ClientStreams: true}
	for _, c := range []struct {
		option string
		stream *grpc.StreamDesc
		want   string
	}{
		{"frames.method:projects/*", nil, "no capture"},
		{"frames.method:", nil, "invalid template"},
		{"frames.method...:{p}", nil, "must follow a string field"},
		{"tick:{p}", nil, "must follow a string field"},
		{"@first_message,tick", nil, "only for client-streaming"},
		{"@first_message,tick", &grpc.StreamDesc{ServerStreams: true}, "only for client-streaming"},
		{"@first_message", clientStream, "exactly one key"},
		{"@first_message,cancelled", clientStream, "exactly one key"},
		{"@first_message,tick,hello.nonce", clientStream, "exactly one key"},
		{"@first_message,missing", clientStream, "no field"},
		{"@first", clientStream, "@first_message and one field"},
		{"name:{p}/**", clientStream, "@first_message and one field"},
	} {
		_, err := Declarations{attach: {Key: SplitKey(c.option)}}.Resolve(attach, c.stream)
		if err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: got %v, want %q", c.option, err, c.want)
		}
	}
}

func TestStreamWithoutExtractedKeyIsRefused(t *testing.T) {
	o, err := Declarations{attach: {Key: SplitKey("tick,@first_message")}}.Resolve(attach,
		&grpc.StreamDesc{ClientStreams: true})
	if err != nil {
		t.Fatal(err)
	}

	if _, err := o.MetadataKeys(nil); status.Code(err) != codes.InvalidArgument {
		t.Errorf("got %v, want InvalidArgument", err)
	}
}

// A program such as understudyctl has only the descriptors of its messages.
func TestFirstMessageKeyNeedsNoLinkedMethod(t *testing.T) {
	first := wrapperspb.String("projects/p/topics/t")
	encoded, _ := proto.Marshal(first)

	key, err := FirstMessageKey("/unlinked.Service/Method", SplitKey("@first_message,value:*/{p}/**"), first, encoded)
	if key != "p" || err != nil {
		t.Errorf(`got %q, %v; want "p"`, key, err)
	}
}
