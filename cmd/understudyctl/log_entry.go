package main

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"slices"
	"strings"
	"unicode/utf8"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/understudy-rpc/understudy/internal/method"
	"github.com/understudy-rpc/understudy/internal/timetext"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// logEntry is a line of the output of log.
type logEntry struct {
	Timeline      string              `json:"timeline"`
	Entry         uint64              `json:"entry"`
	Time          string              `json:"time"`
	Kind          string              `json:"kind"`
	Method        string              `json:"method,omitempty"` // the full name, or the table of a timer
	Keys          []string            `json:"keys,omitempty"`
	KeysBase64    [][]byte            `json:"keysBase64,omitempty"` // instead, if a key is not UTF-8
	Principal     string              `json:"principal,omitempty"`
	Metadata      map[string][]string `json:"metadata,omitempty"`
	Request       json.RawMessage     `json:"request,omitempty"`
	RequestBase64 []byte              `json:"requestBase64,omitempty"` // instead, if Error is set
	Error         string              `json:"error,omitempty"`

	keys         []string
	method       *loggedMethod // nil if the archive does not describe it
	hasRequest   bool
	isInternal   bool // the entry is neither a caller's input nor the firing of a timer
	lacksOpening bool // the entry belongs to a stream whose opening was not read
}

// logKindCall is the kind of a unary call.
const logKindCall = "call"

// loggedMethod is a method as one release has declared it.
type loggedMethod struct {
	*remoteMethod
	options *method.Options
}

// logDecoder describes the entries of one timeline.
type logDecoder struct {
	descriptors []archive.Descriptors
	methods     map[releaseMethod]*loggedMethod // caches findMethod
}

type releaseMethod struct {
	release archive.Release
	name    string
}

func newLogDecoder(descriptors []archive.Descriptors) *logDecoder {
	return &logDecoder{descriptors: descriptors, methods: map[releaseMethod]*loggedMethod{}}
}

// describe returns the fields that a logFilter needs. It does not decode the request, which only
// the selected entries need.
func (d *logDecoder) describe(archived archive.Entry) *logEntry {
	e := &logEntry{Entry: archived.Entry, Time: timetext.Format(archived.Time)}
	switch archived.Kind {
	case orderstate.Request:
		d.describeRequest(e, archived)
	case orderstate.Command:
		describeCommand(e, archived.Message)
	default:
		e.Kind = archived.Kind.String()
		e.isInternal = true
	}

	if utf8.ValidString(strings.Join(e.keys, "/")) {
		e.Keys = e.keys
		return e
	}
	for _, key := range e.keys {
		e.KeysBase64 = append(e.KeysBase64, []byte(key))
	}
	return e
}

func (d *logDecoder) describeRequest(e *logEntry, archived archive.Entry) {
	e.Method = archived.Method
	e.Principal = archived.Principal
	e.method = d.method(releaseMethod{archived.Release, archived.Method})
	e.lacksOpening = archived.Method == ""
	isClientStream := e.method != nil && e.method.desc.IsStreamingClient()

	switch archived.Input {
	case pb.StreamMessageType_STREAM_MESSAGE_TYPE_UNSPECIFIED:
		e.Kind = logKindCall
		e.hasRequest = true
	case pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN:
		e.Kind = "stream open"
		e.hasRequest = !isClientStream
	case pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE:
		e.Kind = "stream message"
		e.hasRequest = true
	case pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE:
		e.Kind = "stream close"
	default:
		e.Kind = "stream credit"
		e.isInternal = true
	}

	// A call whose keys cannot be read counts as keyless, so --key reports its omission.
	switch {
	case isClientStream:
		e.keys, _ = e.method.options.MetadataKeys(archived.Metadata)
	case e.method != nil && e.hasRequest:
		e.keys, _ = e.method.options.Keys(archived.Message)
	}
}

// describeCommand describes an entry that the primary has created. It omits the contents, which
// can hold the metadata of side effects and the secrets of sessions.
func describeCommand(e *logEntry, message []byte) {
	e.Kind = orderstate.Command.String()
	e.isInternal = true

	command := new(pb.Command)
	if err := proto.Unmarshal(message, command); err != nil {
		e.Error = err.Error()
		return
	}
	m := command.ProtoReflect()
	if field := m.WhichOneof(m.Descriptor().Oneofs().ByName("kind")); field != nil {
		e.Kind += " " + string(field.Name())
	}

	wake := command.GetWake()
	if wake == nil || wake.GetExtendToUs() != 0 {
		return
	}
	e.Kind = "timer"
	e.Method = wake.GetTable()
	e.isInternal = false
	for _, key := range wake.GetKeys() {
		e.keys = append(e.keys, string(key))
	}
}

// method returns nil if the archive does not describe the method.
func (d *logDecoder) method(id releaseMethod) *loggedMethod {
	m, ok := d.methods[id]
	if !ok {
		m = d.findMethod(id)
		d.methods[id] = m
	}
	return m
}

// findMethod prefers the descriptors of the release that executed the call, because a later one may
// have removed a field or changed the keys. Otherwise it uses the newest that have the method.
func (d *logDecoder) findMethod(id releaseMethod) (found *loggedMethod) {
	for _, set := range d.descriptors {
		i := slices.IndexFunc(set.Methods, func(m *pb.MethodOptions) bool { return m.GetMethod() == id.name })
		if i < 0 {
			continue
		}
		remote, err := newRemoteMethod(id.name, set.Files)
		if err != nil {
			continue
		}
		options, err := method.ResolveDescribedKey(remote.desc, set.Methods[i].GetKey())
		if err != nil {
			continue
		}

		found = &loggedMethod{remote, options}
		if set.Release == id.release {
			break
		}
	}
	return found
}

// decodeRequest sets either e.Request, or e.RequestBase64 and e.Error, if the entry has a request.
func (e *logEntry) decodeRequest(message []byte) {
	if !e.hasRequest {
		return
	}

	var err error
	switch {
	case e.lacksOpening:
		err = errors.New("the stream opened earlier; pass an earlier --since")
	case e.method == nil:
		err = errors.New("the archive has no descriptor of the method")
	default:
		e.Request, err = e.method.requestJSON(message)
	}
	if err != nil {
		e.RequestBase64 = message
		e.Error = err.Error()
	}
}

func (m *loggedMethod) requestJSON(message []byte) (json.RawMessage, error) {
	request := dynamicpb.NewMessage(m.desc.Input())
	if err := (proto.UnmarshalOptions{Resolver: m.types}).Unmarshal(message, request); err != nil {
		return nil, err
	}
	text, err := protojson.MarshalOptions{Resolver: m.types}.Marshal(request)
	if err != nil {
		return nil, err
	}

	// protojson varies its spaces between builds, which would break a search with grep.
	var compact bytes.Buffer
	if err := json.Compact(&compact, text); err != nil {
		return nil, err
	}
	return compact.Bytes(), nil
}

// printableMetadata returns a copy of md with the binary values in base64.
func printableMetadata(md metadata.MD) map[string][]string {
	printable := md.Copy()
	for name, values := range printable {
		if !strings.HasSuffix(name, "-bin") {
			continue
		}
		for i, value := range values {
			values[i] = base64.StdEncoding.EncodeToString([]byte(value))
		}
	}
	return printable
}
