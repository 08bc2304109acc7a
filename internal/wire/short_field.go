package wire

import (
	"encoding/binary"

	"google.golang.org/protobuf/encoding/protowire"
)

// ShortField parses the first field of b if it has one of the usual shapes: a tag of one byte, and
// then a varint of up to nine bytes or less than 16 KiB of data. content is nil for a varint.
//
// size is 0 if the field has another shape or is malformed. The caller must then use package
// protowire, which is slower.
func ShortField(b []byte) (number protowire.Number, content []byte, size int) {
	const more = 0x80 // the bit that continues a varint
	if len(b) < 2 || b[0] >= more {
		return 0, nil, 0
	}
	number, kind := protowire.DecodeTag(uint64(b[0]))
	if number < protowire.MinValidNumber {
		return 0, nil, 0
	}

	switch kind {
	case protowire.VarintType:
		// A tenth byte could overflow, so leave it to protowire.
		for i := 1; i < min(len(b), binary.MaxVarintLen64); i++ {
			if b[i] < more {
				return number, nil, i + 1
			}
		}
	case protowire.BytesType:
		start := 2
		length := int(b[1])
		if length >= more {
			if len(b) < 3 || b[2] >= more {
				return 0, nil, 0
			}
			start = 3
			length += int(b[2])<<7 - more
		}
		if end := start + length; end <= len(b) {
			return number, b[start:end], end
		}
	}
	return 0, nil, 0
}
