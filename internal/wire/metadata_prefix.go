package wire

import (
	"errors"
	"hash/maphash"
	"slices"
	"sync/atomic"
	"unicode/utf8"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protowire"
)

// Every request with a principal embeds a pb.Metadata, which every replica decodes. With package
// proto that takes a fifth of a small call's CPU time, so the common cases are coded by hand. The
// bytes are a stored format: fuzz tests compare them with MarshalMetadata and UnmarshalMetadata.

// metadataTag starts a request that embeds caller metadata, as a field with the second-highest
// valid number. Embedding replicates the metadata, so handlers on all replicas see the same.
var metadataTag = string(protowire.AppendTag(nil, headerField-1, protowire.BytesType))

// The tags of Metadata.entries, MetadataEntry.key and MetadataEntry.values. Each has one byte.
const (
	metadataEntryTag = 1<<3 | byte(protowire.BytesType)
	metadataKeyTag   = 1<<3 | byte(protowire.BytesType)
	metadataValueTag = 2<<3 | byte(protowire.BytesType)
)

// PrefixKey is the metadata key in which the RPC of a unary call carries the result of
// MetadataPrefix, if that could make the message exceed a size limit.
const PrefixKey = "understudy-prefix-bin"

var errMetadataKey = errors.New("wire: a metadata key is not valid UTF-8")

// CheckPrefixKeys returns an error if a key of md is not UTF-8, so that no replica could decode it.
func CheckPrefixKeys(md metadata.MD) error {
	for key := range md {
		if !utf8.ValidString(key) {
			return errMetadataKey
		}
	}
	return nil
}

// MetadataPrefix returns the prefix that embeds md in a request, or the error of CheckPrefixKeys.
func MetadataPrefix(md metadata.MD) ([]byte, error) {
	if err := CheckPrefixKeys(md); err != nil {
		return nil, err
	}

	const typicalKeys = 8 // a constant capacity keeps the slice on the stack
	keys := make([]string, 0, typicalKeys)
	size := 0
	for key, values := range md {
		keys = append(keys, key)
		size += 1 + protowire.SizeBytes(metadataEntrySize(key, values)) // the entry's tag has one byte
	}
	slices.Sort(keys) // equal metadata must have equal bytes

	b := make([]byte, 0, len(metadataTag)+protowire.SizeBytes(size))
	b = append(b, metadataTag...)
	b = protowire.AppendVarint(b, uint64(size))
	for _, key := range keys {
		b = appendMetadataEntry(b, key, md[key])
	}
	return b, nil
}

// metadataEntrySize returns the size of an encoded pb.MetadataEntry, without its tag and length.
func metadataEntrySize(key string, values []string) int {
	size := 0
	if key != "" {
		size += 1 + protowire.SizeBytes(len(key))
	}
	for _, v := range values {
		size += 1 + protowire.SizeBytes(len(v))
	}
	return size
}

func appendMetadataEntry(b []byte, key string, values []string) []byte {
	b = append(b, metadataEntryTag)
	b = protowire.AppendVarint(b, uint64(metadataEntrySize(key, values)))
	if key != "" { // proto3 omits an empty string
		b = append(b, metadataKeyTag)
		b = protowire.AppendString(b, key)
	}
	for _, v := range values {
		b = append(b, metadataValueTag)
		b = protowire.AppendString(b, v)
	}
	return b
}

// SplitMetadata splits b into its embedded metadata, if any, and the remaining bytes. Requests with
// the same prefix may share md, so the caller must neither modify it nor pass it to user code.
func SplitMetadata(b []byte) (md metadata.MD, message []byte, err error) {
	if len(b) < len(metadataTag) || string(b[:len(metadataTag)]) != metadataTag {
		return nil, b, nil
	}
	carried, n := protowire.ConsumeBytes(b[len(metadataTag):])
	if n < 0 {
		return nil, nil, errMalformedHeader
	}
	md, err = principals.decode(carried)
	return md, b[len(metadataTag)+n:], err
}

// Clients choose the names that they declare, so these limits keep a principalCache below 1 MiB.
const (
	maxCachedPrincipals = 256
	maxCachedSize       = MaxPrincipal + 64 // encoded bytes, with room for the key and the tags
)

// A principalCache holds decoded metadata that consists of only a principal. It saves the decoding
// and grants nothing: the primary still verifies the principal of every call. It is safe for
// concurrent use.
type principalCache struct {
	seed    maphash.Seed
	entries [maxCachedPrincipals]atomic.Pointer[cachedPrincipal] // by hash; the newest one stays
}

// A cachedPrincipal is immutable, and shares no memory with a request.
type cachedPrincipal struct {
	encoded string
	md      metadata.MD
}

// principals can serve all groups of a process, because a result depends only on the bytes.
var principals = principalCache{seed: maphash.MakeSeed()}

// PrincipalMetadata returns metadata that has only the given principal. Like the result of
// SplitMetadata, it may be shared.
func PrincipalMetadata(name string) metadata.MD {
	// Encode the entry only to look it up in the cache, whose keys are the encoded bytes.
	values := []string{name}
	b := make([]byte, 0, 1+protowire.SizeBytes(metadataEntrySize(PrincipalKey, values)))
	md, _ := principals.decode(appendMetadataEntry(b, PrincipalKey, values)) // the entry is well formed
	return md
}

// decode is like UnmarshalMetadata, but its result may be shared.
func (c *principalCache) decode(b []byte) (metadata.MD, error) {
	if len(b) > maxCachedSize {
		return decodeMetadata(b)
	}

	// Many names have the same index. Without the comparison, a call would get another's principal.
	entry := &c.entries[maphash.Bytes(c.seed, b)%maxCachedPrincipals]
	if cached := entry.Load(); cached != nil && cached.encoded == string(b) {
		return cached.md, nil
	}

	// Other metadata, such as an idempotency key, rarely recurs and would only evict principals.
	md, err := decodeMetadata(b)
	if HasOnlyPrincipal(md) {
		entry.Store(&cachedPrincipal{encoded: string(b), md: md})
	}
	return md, err
}

// decodeMetadata is like UnmarshalMetadata. It parses entries of one key and one value itself, and
// leaves any other input, and thus every error, to package proto.
func decodeMetadata(b []byte) (metadata.MD, error) {
	var md metadata.MD
	for rest := b; len(rest) > 0; {
		entry, afterEntry, hasEntry := consumeTagged(rest, metadataEntryTag)
		key, afterKey, hasKey := consumeTagged(entry, metadataKeyTag)
		value, afterValue, hasValue := consumeTagged(afterKey, metadataValueTag)
		isPair := hasEntry && hasKey && hasValue && len(afterValue) == 0
		if !isPair || !utf8.Valid(key) {
			return UnmarshalMetadata(b)
		}

		if md == nil {
			md = metadata.MD{}
		}
		name := string(key)
		md[name] = append(md[name], string(value))
		rest = afterEntry
	}
	return md, nil
}

// consumeTagged splits off the first field of b, if it has the given tag and a valid length.
func consumeTagged(b []byte, tag byte) (value, rest []byte, ok bool) {
	if len(b) == 0 || b[0] != tag {
		return nil, nil, false
	}
	value, n := protowire.ConsumeBytes(b[1:])
	if n < 0 {
		return nil, nil, false
	}
	return value, b[1+n:], true
}
