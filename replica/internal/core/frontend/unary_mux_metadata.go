package frontend

import (
	"encoding/base64"
	"strings"

	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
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
)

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
