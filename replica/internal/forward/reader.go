package forward

import (
	"encoding/binary"
	"errors"
	"strings"

	"google.golang.org/grpc/metadata"
)

// ReaderKey is the metadata key of an encoded Reader. A unary call embeds it in its request, and
// can therefore be multiplexed. Only the peer listener accepts it.
const ReaderKey = "understudy-reader-bin"

// A Reader describes the stock client of a forwarded read, or of a write whose ordinary handler
// reads the context of its RPC. It may hold a token, and so must never enter the log.
type Reader struct {
	// IsWrite means that the entry replica takes the call for a write.
	IsWrite bool
	// Unverified means that the server's interceptors have not seen the call, so the primary must
	// run them.
	Unverified bool
	// NeedsInterceptors means that the entry replica has skipped interceptors of the user's for an
	// unverified call, so a primary without any must refuse it.
	NeedsInterceptors bool
	// LacksValues means that the entry replica's interceptors may have added context values, which
	// are not forwarded. A primary with interceptors must refuse the call, because its handler may
	// depend on such values.
	LacksValues bool

	Peer     string      // from PeerCodec.Encode
	Metadata metadata.MD // including the keys that gRPC would not let a client set, such as :authority
}

var errMalformedReader = errors.New("malformed description of a stock client")

// lengthSize is the size of the length that precedes each string of an encoded Reader, in bytes.
const lengthSize = 4

// The keys that encode the flags of a Reader. A release without them ignores them, like all keys
// with this prefix. A client that sends one can only make the primary refuse its call.
const (
	needsInterceptorsKey = "understudy-needs-interceptors"
	lacksValuesKey       = "understudy-lacks-values"
)

// The bits of the first byte of an encoded Reader.
const (
	unverifiedBit = 1 << iota
	writeBit
)

// Encode returns one byte for Unverified and IsWrite, and then each of r.strings with its length.
func (r Reader) Encode() string {
	var flags byte
	if r.Unverified {
		flags |= unverifiedBit
	}
	if r.IsWrite {
		flags |= writeBit
	}

	var b strings.Builder
	b.Grow(r.Size())
	b.WriteByte(flags)
	var length [lengthSize]byte
	for s := range r.strings {
		binary.BigEndian.PutUint32(length[:], uint32(len(s)))
		b.Write(length[:])
		b.WriteString(s)
	}
	return b.String()
}

// Size returns the length of the result of Encode, in bytes.
func (r Reader) Size() int {
	size := 1
	for s := range r.strings {
		size += lengthSize + len(s)
	}
	return size
}

// strings yields the peer, and then pairs of a key and a value. The first pairs stand for flags.
func (r Reader) strings(yield func(string) bool) {
	yieldPair := func(key, value string) bool { return yield(key) && yield(value) }
	if !yield(r.Peer) {
		return
	}
	if r.NeedsInterceptors && !yieldPair(needsInterceptorsKey, "") {
		return
	}
	if r.LacksValues && !yieldPair(lacksValuesKey, "") {
		return
	}
	for key, values := range r.Metadata {
		for _, v := range values {
			if !yieldPair(key, v) {
				return
			}
		}
	}
}

// DecodeReader is the inverse of Reader.Encode. The primary uses it to recover the peer and the
// metadata of a stock client whose read an entry replica has forwarded.
func DecodeReader(encoded string) (Reader, error) {
	// The first byte has two flags, and the peer follows it.
	if encoded == "" {
		return Reader{}, errMalformedReader
	}
	peer, rest, ok := consumeString(encoded[1:])
	if !ok {
		return Reader{}, errMalformedReader
	}

	// The rest is pairs of a key and a value. Two reserved keys stand for flags.
	r := Reader{Unverified: encoded[0]&unverifiedBit != 0, IsWrite: encoded[0]&writeBit != 0, Peer: peer,
		Metadata: metadata.MD{}}
	for rest != "" {
		key, afterKey, hasKey := consumeString(rest)
		value, afterValue, hasValue := consumeString(afterKey)
		if !hasKey || !hasValue {
			return Reader{}, errMalformedReader
		}
		switch key {
		case needsInterceptorsKey:
			r.NeedsInterceptors = true
		case lacksValuesKey:
			r.LacksValues = true
		default:
			r.Metadata[key] = append(r.Metadata[key], value)
		}
		rest = afterValue
	}
	return r, nil
}

func consumeString(encoded string) (s, rest string, ok bool) {
	if len(encoded) < lengthSize {
		return "", "", false
	}
	length := binary.BigEndian.Uint32([]byte(encoded[:lengthSize]))
	rest = encoded[lengthSize:]
	if uint64(length) > uint64(len(rest)) {
		return "", "", false
	}
	return rest[:length], rest[length:], true
}
