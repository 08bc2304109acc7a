package frontend

import (
	"encoding/base64"
	"slices"
	"strings"

	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// The metadata of a multiplexed call does not pass through HTTP/2 and gRPC's transport, which
// reject, drop or rewrite some headers. The primary does not imitate them. It accepts only metadata
// that they would deliver unchanged, and makes the client send any other call as an RPC.

const (
	// defaultMaxHeaderSize applies unless grpc.MaxHeaderListSize is below the library's limit. It
	// is the lower of the two defaults between which an environment variable of grpc-go chooses.
	defaultMaxHeaderSize = 8 << 10
	// transportHeaderSize covers the headers of an RPC that are not part of its metadata: :method,
	// :scheme, te, grpc-timeout, and :path without its value.
	transportHeaderSize = 256
	// maxCredentialsSize limits a call's credentials even if the server accepts larger headers. A
	// message lists them once, but each of its calls gets a copy before any is charged for memory.
	maxCredentialsSize = defaultMaxHeaderSize
)

// callMetadata is a part of a multiplexed call's metadata. The zero value is empty.
type callMetadata struct {
	md       metadata.MD // immutable
	size     int         // see headerSize
	needsRPC bool        // md is not plain
}

func decodeMetadata(entries []*pb.MetadataEntry) callMetadata {
	if len(entries) == 0 {
		return callMetadata{}
	}
	md := wire.MetadataFromProto(entries)
	return callMetadata{md: md, size: headerSize(md), needsRPC: !isPlainMetadata(md)}
}

// credentialsDecoder decodes the credentials in one message of a client. It decodes each at most
// once, however many calls refer to it.
type credentialsDecoder struct {
	list    []*pb.Credentials
	decoded map[uint32]callMetadata // by position
}

// decode returns the credentials at a position, which member.SessionStream.Receive has checked. It
// counts from 1, and 0 stands for none.
func (d *credentialsDecoder) decode(position uint32) callMetadata {
	if position == 0 {
		return callMetadata{}
	}
	if md, ok := d.decoded[position]; ok {
		return md
	}

	if d.decoded == nil {
		d.decoded = map[uint32]callMetadata{}
	}
	md := decodeMetadata(d.list[position-1].GetEntries())
	d.decoded[position] = md
	return md
}

// isPlainMetadata reports whether md has valid syntax and no key with a meaning to HTTP/2 (RFC
// 9113, section 8.2), to gRPC or to the protocol.
func isPlainMetadata(md metadata.MD) bool {
	for key, values := range md {
		if isReservedKey(key) {
			return false
		}
		for _, v := range values {
			if !strings.HasSuffix(key, "-bin") && strings.Trim(v, " ") != v {
				return false
			}
		}
	}
	return turn.CheckMetadata(md) == nil // also rejects pseudo-headers
}

func isReservedKey(key string) bool {
	switch key {
	case "connection", "keep-alive", "proxy-connection", "transfer-encoding", "upgrade", "te", "host",
		"content-type", "user-agent", wire.HeaderKey, wire.PrefixKey:
		return true
	case "grpc-trace-bin", "grpc-tags-bin": // tracing libraries set these as ordinary metadata
		return false
	}
	return strings.HasPrefix(key, "grpc-")
}

// matchesStream reports whether a call's values for a key of the session stream are acceptable.
// The call has them from its credentials and from its own metadata.
//
// A proxy may have set the key on the stream, to tell the server's interceptors who the client is.
// The proxy cannot see a multiplexed call, so a client that could choose the value could forge an
// identity. Only a token may differ from the stream's, because it expires and the server checks it.
func matchesStream(key string, ofStream, ofCredentials, own []string) bool {
	if key == "authorization" {
		return len(ofCredentials) > 0 || len(own) > 0
	}
	return slices.Equal(slices.Concat(ofCredentials, own), ofStream)
}

// isProxyKey reports whether proxies commonly use a key to tell a server who the client is.
func isProxyKey(key string) bool {
	switch key {
	case "forwarded", "via", "x-real-ip":
		return true
	}
	return strings.HasPrefix(key, "x-forwarded-") || strings.HasPrefix(key, "x-envoy-") ||
		strings.HasPrefix(key, "l5d-")
}

// headerSize returns the size of md in bytes, as SETTINGS_MAX_HEADER_LIST_SIZE counts it.
func headerSize(md metadata.MD) (size int) {
	const fieldOverhead = 32
	for key, values := range md {
		for _, v := range values {
			n := len(v)
			if strings.HasSuffix(key, "-bin") {
				n = base64.RawStdEncoding.EncodedLen(n)
			}
			size += len(key) + n + fieldOverhead
		}
	}
	return size
}
