package formats

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"io"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// A wireMessage is a gRPC message, or the protocol's header from gRPC metadata.
type wireMessage struct {
	Method     string
	IsResponse bool `json:",omitempty"`
	IsMetadata bool `json:",omitempty"`
	Bytes      []byte
}

// A tap records the connections that it dials.
type tap struct {
	network *simnet.Network

	mu    sync.Mutex // guards conns and their buffers
	conns []*tappedConn
}

type tappedConn struct {
	net.Conn
	tap            *tap
	sent, received bytes.Buffer
}

func (c *tappedConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.tap.record(&c.received, b[:n])
	return n, err
}

func (c *tappedConn) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	c.tap.record(&c.sent, b[:n])
	return n, err
}

func (p *tap) record(to *bytes.Buffer, b []byte) {
	p.mu.Lock()
	defer p.mu.Unlock()
	to.Write(b)
}

func (p *tap) dialer(host string) func(context.Context, string) (net.Conn, error) {
	return func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := p.network.Dialer(host)(ctx, addr)
		if err != nil {
			return nil, err
		}
		p.mu.Lock()
		defer p.mu.Unlock()
		tapped := &tappedConn{Conn: conn, tap: p}
		p.conns = append(p.conns, tapped)
		return tapped, nil
	}
}

// option records the connections between replicas.
func (p *tap) option() understudytest.Option {
	return understudytest.EachReplica(func(host string) []replica.Option {
		return []replica.Option{replica.WithPeerDialer(p.dialer(host))}
	})
}

// writeTo writes each distinct message as a line of JSON. The connections must be closed.
func (p *tap) writeTo(t *testing.T, w io.Writer) {
	seen := map[string]bool{}
	for _, c := range p.conns {
		methods := map[uint32]string{}
		c.sent.Next(len(http2.ClientPreface))
		requests := parseHTTP2(t, &c.sent, methods, false)
		for _, m := range append(requests, parseHTTP2(t, &c.received, methods, true)...) {
			line, err := json.Marshal(m)
			check(t, err)
			if !seen[string(line)] {
				seen[string(line)] = true
				_, err = w.Write(append(line, '\n'))
				check(t, err)
			}
		}
	}
}

// parseHTTP2 returns the messages in one direction of a connection. It adds the method of each
// request to methods, by stream.
func parseHTTP2(t *testing.T, r io.Reader, methods map[uint32]string, isResponse bool) (all []wireMessage) {
	const prefixSize = 5 // of a gRPC message: a flag and the length
	framer := http2.NewFramer(nil, r)
	framer.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	pending := map[uint32][]byte{}
	for frame, err := framer.ReadFrame(); err == nil; frame, err = framer.ReadFrame() {
		id := frame.Header().StreamID
		switch f := frame.(type) {
		case *http2.MetaHeadersFrame:
			if !isResponse {
				methods[id] = f.PseudoValue("path")
			}
			for _, field := range f.Fields {
				if field.Name == wire.HeaderKey {
					b, err := base64.RawStdEncoding.DecodeString(field.Value)
					check(t, err)
					all = append(all, wireMessage{methods[id], isResponse, true, b})
				}
			}
		case *http2.DataFrame:
			b := append(pending[id], f.Data()...)
			for len(b) >= prefixSize && len(b) >= prefixSize+int(binary.BigEndian.Uint32(b[1:])) {
				end := prefixSize + int(binary.BigEndian.Uint32(b[1:]))
				all = append(all, wireMessage{methods[id], isResponse, false, b[prefixSize:end]})
				b = b[end:]
			}
			pending[id] = b
		}
	}
	return all
}

// decode returns the protocol's part of m, which may be nil, and the service's message, if any.
func (m wireMessage) decode(t *testing.T) (protocol proto.Message, payload *text) {
	if m.IsMetadata {
		return decodeHeader(t, m.Bytes), nil
	}
	if strings.HasPrefix(m.Method, storePrefix) {
		header, message, err := wire.SplitHeader(m.Bytes)
		check(t, err)
		payload = new(text)
		if proto.Unmarshal(message, payload) != nil { // a stream's control message
			payload = nil
		}
		return decodeHeader(t, header), payload
	}
	name := protoreflect.FullName(strings.ReplaceAll(m.Method[1:], "/", "."))
	method, err := protoregistry.GlobalFiles.FindDescriptorByName(name)
	if err != nil {
		t.Fatalf("%s: %v", m.Method, err)
	}
	message := method.(protoreflect.MethodDescriptor).Input()
	if m.IsResponse {
		message = method.(protoreflect.MethodDescriptor).Output()
	}
	messageType, err := protoregistry.GlobalTypes.FindMessageByName(message.FullName())
	check(t, err)
	protocol = messageType.New().Interface()
	check(t, proto.Unmarshal(m.Bytes, protocol))
	return protocol, nil
}

// decodeHeader also checks that the library's own codec for headers keeps every field.
func decodeHeader(t *testing.T, b []byte) *pb.Header {
	parsed := wire.Header{StreamFields: new(wire.StreamFields)}
	want := new(pb.Header)
	got := new(pb.Header)
	check(t, proto.Unmarshal(b, want))
	check(t, parsed.Parse(b))
	check(t, proto.Unmarshal(parsed.AppendTo(nil), got))
	if !proto.Equal(got, want) {
		t.Errorf("the header %v was parsed as %v", want, got)
	}
	return want
}

// walk calls visit for m and for every message in it.
func walk(m protoreflect.Message, visit func(protoreflect.Message)) {
	visit(m)
	for field, value := range m.Range {
		switch {
		case field.Message() == nil || field.IsMap():
		case field.IsList():
			for i := range value.List().Len() {
				walk(value.List().Get(i).Message(), visit)
			}
		default:
			walk(value.Message(), visit)
		}
	}
}

// checkWire checks the result of recordWire.
func checkWire(t *testing.T, path string) {
	file, err := os.ReadFile(path)
	check(t, err)
	var found []string
	var runs []*pb.Run
	var secret []byte
	for line := range bytes.Lines(file) {
		var m wireMessage
		check(t, json.Unmarshal(line, &m))
		protocol, payload := m.decode(t)
		found = append(found, m.Method, m.Method+" "+payload.GetValue())
		walk(protocol.ProtoReflect(), func(part protoreflect.Message) {
			if len(part.GetUnknown()) > 0 {
				t.Errorf("%s: %s has unknown fields", m.Method, part.Descriptor().Name())
			}
			switch part := part.Interface().(type) {
			case *pb.ReplicateWelcome:
				if len(part.GetSecret()) > 0 {
					secret = part.GetSecret()
				}
			case *pb.Run:
				runs = append(runs, part)
			}
		})
	}
	for _, want := range []string{pb.Connection_Attach_FullMethodName, pb.Peer_Replicate_FullMethodName,
		pb.Peer_FetchCheckpoint_FullMethodName, pb.Peer_PreVote_FullMethodName, pb.Peer_Prepare_FullMethodName,
		storePrefix + "Fill k", storePrefix + "Fill 1", storePrefix + "Watch k"} {
		if !slices.Contains(found, want) {
			t.Errorf("found no message of %s", want)
		}
	}
	entries := 0
	for _, p := range runs {
		announced, err := wire.RunFromProto(p)
		check(t, err)
		if len(announced.Sealed) > 0 { // otherwise the message only refers to the run
			run, err := wire.NewSeal(secret).Open(announced)
			check(t, err)
			entries += len(run.Entries)
		}
	}
	if entries == 0 {
		t.Error("found no order entries")
	}
}
