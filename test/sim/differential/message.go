package differential

import (
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/test/sim/differential/messagepb"
)

type message = messagepb.Message

// Messages take their padding from these buffers, which nothing modifies.
var (
	zeros = make([]byte, 6*MiB)
	noise = sync.OnceValue(func() []byte {
		b := make([]byte, 6*MiB)
		_, _ = rand.NewChaCha8([32]byte{}).Read(b)
		return b
	})
)

// minNumbered is the smallest size of a message that has room for its sequence number.
const minNumbered = 8

func isUnnumbered(size int) bool { return size < minNumbered }

// pad adds padding to m until its encoding has exactly size bytes, if it can. It omits the sequence
// number of a tiny message, so that empty messages occur.
func pad(m *message, size int, repetitive bool) *message {
	source := noise()[m.Sequence%1024:]
	if repetitive {
		source = zeros
	}
	if isUnnumbered(size) {
		m.Sequence = 0
	}
	for _, filler := range []int{0, 1} {
		m.Padding = nil
		m.Filler = source[:filler]
		room := size - proto.Size(m)
		for length := room - 2; length > 0 && length >= room-6; length-- {
			if 1+protowire.SizeBytes(length) == room {
				m.Padding = source[:length]
				return m
			}
		}
	}
	m.Filler = nil
	return m
}

// describe returns a short text that differs for different messages.
func describe(m *message) string {
	return fmt.Sprintf("message key=%q sequence=%d rewritten=%t size=%d crc=%x",
		m.GetKey(), m.GetSequence(), m.GetRewritten(), proto.Size(m), crc32.ChecksumIEEE(m.GetPadding()))
}

// abbreviate returns text, or its length and checksum if it is long.
func abbreviate(text string) string {
	if len(text) <= 60 {
		return fmt.Sprintf("%q", text)
	}
	return fmt.Sprintf("(%d bytes, crc %x)", len(text), crc32.ChecksumIEEE([]byte(text)))
}

// describeMetadata lists the entries of md, except those that gRPC adds on its own.
func describeMetadata(md metadata.MD) string {
	var entries []string
	for _, key := range slices.Sorted(maps.Keys(md)) {
		if key == "content-type" || strings.HasPrefix(key, "grpc-") {
			continue
		}
		for _, value := range md[key] {
			entries = append(entries, key+"="+abbreviate(value))
		}
	}
	return "[" + strings.Join(entries, " ") + "]"
}

// scriptPrefix marks the errors that handlers and interceptors return. Those must arrive unchanged.
// Of other errors only the code counts, because the library has its own wording.
const scriptPrefix = "script: "

func describeError(err error) string {
	if err == nil {
		return "OK"
	}
	if errors.Is(err, io.EOF) {
		return "EOF"
	}
	st := status.Convert(err)
	if !strings.HasPrefix(st.Message(), scriptPrefix) {
		return st.Code().String()
	}
	return fmt.Sprintf("%v %s details=%v", st.Code(), abbreviate(st.Message()), st.Proto().GetDetails())
}

// isInterruption reports whether err means that the call's context has ended. A handler cannot rely
// on the code, because the server's timer races with the client's reset of the stream.
func isInterruption(err error) bool {
	code := status.Code(err)
	return code == codes.Canceled || code == codes.DeadlineExceeded
}
