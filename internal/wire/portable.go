package wire

import (
	"bytes"
	"encoding/binary"
	"math/bits"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/understudy-rpc/understudy/internal/format"
)

// PortableSum returns a hash of an encoded message that does not depend on the schema with which it
// was encoded. A release copies the fields that it does not know as the client has encoded them,
// and a release that knows them encodes them again, so even canonical encodings can differ.
//
// PortableSum uses no descriptor, and treats every value that parses as a message as one. At every
// depth it ignores what protobuf encoders may choose:
//
//   - the order of fields, and the order of a map's entries;
//   - whether a zero or empty value is written or omitted;
//   - whether repeated numbers are packed.
//
// Without a descriptor, a list of messages that set only the fields 1 and 2 looks like a map, so
// the order of its elements is ignored too. Journals store these sums: changing their definition
// changes the disk format.
func PortableSum(encoded []byte) uint32 {
	return uint32(sumValue(encoded, format.MaxSortDepth).sum >> 32)
}

// A valueSum is the hash of one value of a field.
type valueSum struct {
	sum    uint64 // 0 if the value is empty or zero
	inList bool   // the value cannot be an entry of a map
}

// sumValue hashes b as a message if it is one, and otherwise as bytes.
func sumValue(b []byte, depth int) valueSum {
	if !isPadding(b) && mayBeMessage(b) {
		if v, size := sumMessage(b, depth); size == len(b) {
			return v
		}
	}
	return valueSum{sum: sumBytes(b), inList: true}
}

// mayBeMessage returns false only if b is not a message. Text often starts like one, and hashing
// those fields in vain costs more than this pass.
func mayBeMessage(b []byte) bool {
	for len(b) > 0 {
		_, _, size := ShortField(b)
		if size == 0 {
			number, kind, tagSize := protowire.ConsumeTag(b)
			if tagSize < 0 {
				return false
			}
			if kind == protowire.StartGroupType { // sumMessage has its own rules for a group's end
				return true
			}
			valueSize := protowire.ConsumeFieldValue(number, kind, b[tagSize:])
			if valueSize < 0 {
				return false
			}
			size = tagSize + valueSize
		}
		b = b[size:]
	}
	return true
}

// isPadding reports whether b is a long repetition of one byte. That often parses as a list of
// numbers, which takes much longer to hash.
func isPadding(b []byte) bool {
	return len(b) >= format.MinPadding && bytes.Equal(b[1:], b[:len(b)-1])
}

// sumMessage hashes the fields up to the end of b or of a group, and returns their size. The size
// is negative if they are malformed.
func sumMessage(b []byte, depth int) (v valueSum, size int) {
	if depth == 0 {
		return v, -1
	}
	var f fieldSum
	for size < len(b) {
		number, kind, n := protowire.ConsumeTag(b[size:])
		if n < 0 {
			return v, -1
		}
		if kind == protowire.EndGroupType {
			break
		}
		if number != f.number {
			f.addTo(&v, depth-1)
			f = fieldSum{number: number}
		}
		size += n
		n = f.consume(kind, b[size:], depth-1)
		if n < 0 {
			return v, -1
		}
		size += n
	}
	f.addTo(&v, depth-1)
	v.sum = mix(v.sum)
	return v, size
}

// A fieldSum accumulates the consecutive values of one field.
type fieldSum struct {
	number  protowire.Number
	list    uint64 // depends on the order of the values
	entries uint64 // does not
	packed  []byte // the numbers, as a packed field would contain them
}

// consume adds one value of the protobuf field f.number to the field's hash, which must not depend
// on the encoder's choices. b starts after the value's tag, whose wire type is kind. depth limits
// the nesting. It returns the value's size, or a negative one if it is malformed.
func (f *fieldSum) consume(kind protowire.Type, b []byte, depth int) (size int) {
	switch kind {
	case protowire.BytesType:
		contents, size := protowire.ConsumeBytes(b)
		f.add(sumValue(contents, depth))
		return size
	case protowire.StartGroupType:
		// A proto2 group ends with a tag of the same field number.
		v, size := sumMessage(b, depth)
		if size < 0 {
			return size
		}
		f.add(v)
		number, _, endSize := protowire.ConsumeTag(b[size:])
		if number != f.number {
			return -1
		}
		return size + endSize
	}

	// The value is a number. An encoder may write a list of numbers one by one, or packed into one
	// value. Collect them in the packed form, to be hashed later, so that both get the same hash.
	size = protowire.ConsumeFieldValue(f.number, kind, b)
	if size > 0 && f.packed == nil {
		f.packed = b[:size:size] // avoids a copy; the capacity keeps append from overwriting b
	} else if size > 0 {
		f.packed = append(f.packed, b[:size]...)
	}
	return size
}

func (f *fieldSum) add(v valueSum) {
	if !v.inList {
		f.entries += v.sum
	} else if v.sum != 0 {
		f.list = mix(f.list) + v.sum
	}
}

// addTo adds the field to the hash of its message, unless all of its values are empty or zero.
func (f *fieldSum) addTo(message *valueSum, depth int) {
	sum := f.list + f.entries
	if f.packed != nil {
		sum += sumValue(f.packed, depth).sum
	}
	if sum != 0 {
		message.sum += mix(sum + uint64(f.number)*multiplier)
		message.inList = message.inList || f.number > 2
	}
}

// sumBytes hashes a value that is not a message. It returns 0 if all bytes are zero.
func sumBytes(b []byte) uint64 {
	var sum uint64
	rest := b
	for ; len(rest) >= 8; rest = rest[8:] {
		sum = bits.RotateLeft64((sum^binary.LittleEndian.Uint64(rest))*multiplier, 29)
	}
	for i, c := range rest {
		sum ^= uint64(c) << (8 * i)
	}
	if sum == 0 {
		return 0
	}
	return mix(sum + uint64(len(b))*multiplier)
}

// multiplier is 2^64 divided by the golden ratio, which spreads consecutive numbers evenly.
const multiplier = 0x9e3779b97f4a7c15

// mix is the finalizer of SplitMix64: a bijection that maps 0 to 0.
func mix(x uint64) uint64 {
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}
