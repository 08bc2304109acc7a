package method

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// attach serves as a method whose request has fields of many kinds.
const attach = pb.Connection_Attach_FullMethodName

func TestKeys(t *testing.T) {
	many := new(pb.AttachRequest)
	for i := range uint64(MaxKeys + 1) {
		many.Cancelled = append(many.Cancelled, i)
	}
	for _, c := range []struct{ option, request, want string }{ // an empty want means InvalidArgument
		{"tick", "", tables.Key(0)},
		{"tick, cancelled", "tick: 7 cancelled: [9, 7, 10]", strings.ReplaceAll(tables.Key(7, 9, 10), "/", " ")},
		{"hello.nonce", `hello {nonce: "n"}`, "6e"},
		{"frames.method", `frames {method: "b"} frames {method: "a"}`, "a b"},
		{"frames.method", `frames {method: "b"} frames {}`, ""},
		{"hello.nonce/tick", `hello {nonce: "n"} tick: 7`, tables.Key("6e", 7)},
		{"hello.nonce / tick, tick", `hello {nonce: "n"} tick: 7`, tables.Key(7) + " " + tables.Key("6e", 7)},
		{"hello.nonce/tick", "tick: 7", ""},
		{"frames.method", `frames {method: "a/b"} frames {method: "a"}`, "a a.~b"},
		{"frames.method", "", ""},
		{"hello.nonce", "", ""},
		{"hello.nonce", `hello {nonce: "` + strings.Repeat("n", 1025) + `"}`, ""},
		{"cancelled", prototext.Format(many), ""},
	} {
		o, err := Declarations{attach: {Key: SplitKey(c.option)}}.Resolve(attach, nil)
		m := new(pb.AttachRequest)
		if err != nil || prototext.Unmarshal([]byte(c.request), m) != nil {
			t.Fatal(c, err)
		}
		b, _ := proto.Marshal(m)
		got, err := o.Keys(b)
		if strings.Join(got, " ") != c.want || (c.want == "") != (status.Code(err) == codes.InvalidArgument) {
			t.Errorf("%s of {%.40s} = %q, %v; want %q", c.option, c.request, got, err, c.want)
		}
		if _, err := o.Keys(append(b, 0xff)); status.Code(err) != codes.InvalidArgument {
			t.Errorf("malformed request: got %v, want InvalidArgument", err)
		}
	}
}

func TestStringFieldIsOneNameUnlessItIsDeclaredAsPath(t *testing.T) {
	const put = "/test.Proto/Put"
	for _, c := range []struct{ option, id, want string }{ // an empty want means InvalidArgument
		{"id", "a/b", "a.~b"},
		{"id", "a\x00", tables.Key("a\x00")},
		{"id", "", ""},
		{"id", strings.Repeat("/", tables.MaxKey/2), strings.Repeat(".~", tables.MaxKey/2)},
		{"id", strings.Repeat("/", tables.MaxKey/2+1), ""},
		{"id/id", "a/b", "a.~b/a.~b"},
		{"id/id", "", ""},
		{"id...", "a/b", "a/b"},
		{"id...", "a\x00", ""},
		{"id...", "", ""},
		{"id/id...", "a/b", "a.~b/a/b"},
		{"id.../id...", "", ""},
	} {
		o, err := Declarations{put: {Key: SplitKey(c.option)}}.Resolve(put, nil)
		if err != nil || o.IsMultiKey() {
			t.Errorf("Resolve(%q) = %+v, %v; want a method with one key", c.option, o, err)
			continue
		}
		request, _ := proto.Marshal(wrapperspb.String(c.id))
		got, err := o.Keys(request)
		if strings.Join(got, " ") != c.want || (c.want == "") != (status.Code(err) == codes.InvalidArgument) {
			t.Errorf("%s of %.40q = %.40q, %v; want %.40q", c.option, c.id, got, err, c.want)
		}
	}
}

func TestMetadataEntryIsOneNameUnlessItIsDeclaredAsPath(t *testing.T) {
	for option, want := range map[string]string{"room": "a.~b", "room...": "a/b"} {
		o, err := Declarations{attach: {Key: []string{option}}}.Resolve(attach, &grpc.StreamDesc{ClientStreams: true})
		if err != nil {
			t.Fatal(err)
		}
		if got, err := o.MetadataKeys(metadata.Pairs("room", "a/b")); !slices.Equal(got, []string{want}) {
			t.Errorf("%s = %q, %v; want %q", option, got, err, want)
		}
	}
}

func TestMetadataKeys(t *testing.T) {
	o, err := Declarations{attach: {Key: []string{"Room"}}}.Resolve(attach, &grpc.StreamDesc{ClientStreams: true})
	if err != nil {
		t.Fatal(err)
	}
	for i, values := range [][]string{{"a"}, nil, {""}, {"a", "b"}} {
		got, err := o.MetadataKeys(metadata.MD{"room": values})
		if valid := i == 0; valid != (err == nil) || valid && !slices.Equal(got, values) {
			t.Errorf("MetadataKeys(%q) = %q, %v", values, got, err)
		}
	}
}

func TestResolveRejectsInvalidOptions(t *testing.T) {
	stream := &grpc.StreamDesc{ServerStreams: true}
	for _, c := range []struct {
		Options
		stream *grpc.StreamDesc
		want   string
	}{
		{Options{Key: SplitKey("")}, nil, "has no field"},
		{Options{Key: SplitKey("tick.x")}, nil, "has no field"},
		{Options{Key: SplitKey("hello")}, nil, "is not a string"},
		{Options{Key: SplitKey("tick...")}, nil, "cannot hold a path"},
		{Options{Key: SplitKey("tick/")}, nil, "has no field"},
		{Options{Key: SplitKey("tick/frames.method")}, nil, "is repeated"},
		{Options{Key: SplitKey("cancelled")}, stream, "at most one key"},
		{Options{Internal: true}, nil, "must be one-way"},
		{Options{Internal: true, ReadOnly: true}, nil, "must be one-way"},
		{Options{Internal: true, Ordered: true}, stream, "must be one-way"},
		{Options{Reserve: pb.Reserve_RESERVE_CLAIMING, ReadOnly: true}, nil, "reserve"},
		{Options{OneWay: true}, nil, "one_way"},
		{Options{PrimaryOnly: true}, stream, "primary_only"},
		{Options{PrimaryOnly: true, ReadOnly: true}, nil, "primary_only"},
		{Options{Ordered: true, ReadOnly: true}, stream, "ordered"},
	} {
		_, err := Declarations{attach: c.Options}.Resolve(attach, c.stream)
		if err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%+v: got %v, want an error with %q", c.Options, err, c.want)
		}
	}
}

func init() {
	const types = `input_type: "M" output_type: "M"`
	file := new(descriptorpb.FileDescriptorProto)
	if err := prototext.Unmarshal([]byte(`name: "method_test.proto" package: "test"
		message_type {name: "M" field {name: "id" number: 1 type: TYPE_STRING}}
		service {name: "Proto" options {[understudy.v1.all_primary_only]: true}
			method {name: "Put" `+types+` options {[understudy.v1.key]: "id" [understudy.v1.reserve]: RESERVE_FINISHING}}
			method {name: "Get" `+types+` options {idempotency_level: NO_SIDE_EFFECTS}}}
		service {name: "Go" method {name: "Put" `+types+`} method {name: "Get" `+types+`}}`), file); err != nil {
		panic(err)
	}
	desc, err := protodesc.NewFile(file, nil)
	if err == nil {
		err = protoregistry.GlobalFiles.RegisterFile(desc)
	}
	if err != nil {
		panic(err)
	}
}

func TestProtoAndGoOptionsAreEquivalent(t *testing.T) {
	d := Declarations{"test.Go": {PrimaryOnly: true}, "/test.Go/Put": {Key: []string{"id"}},
		"/test.Go/Get": {ReadOnly: true}}
	for name, want := range map[string]string{"Put": "[id] false true", "Get": "[] true false"} {
		for _, service := range []string{"/test.Proto/", "/test.Go/"} {
			o, err := d.Resolve(service+name, nil)
			if got := fmt.Sprint(o.Key, o.ReadOnly, o.PrimaryOnly); err != nil || got != want || o.OneWay {
				t.Errorf("%s: got %+v, %v; want key, read-only and primary-only %s", service+name, o, err, want)
			}
		}
	}
}

func TestReserveInGoReplacesThatOfTheDescriptor(t *testing.T) {
	const put = "/test.Proto/Put"
	for declared, want := range map[pb.Reserve]pb.Reserve{
		pb.Reserve_RESERVE_UNSPECIFIED: pb.Reserve_RESERVE_FINISHING,
		pb.Reserve_RESERVE_CLAIMING:    pb.Reserve_RESERVE_CLAIMING,
	} {
		o, err := Declarations{put: {Reserve: declared}}.Resolve(put, nil)
		if err != nil || o.Reserve != want {
			t.Errorf("with %v in Go: got %v, %v; want %v", declared, o.Reserve, err, want)
		}
	}
}
