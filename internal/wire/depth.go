package wire

import (
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/format"
)

// minLevelSize is the encoded size of an empty nested message: its tag and its length.
const minLevelSize = 2

// IsTooDeep reports whether an encoding of m's type nests more than format.MaxRowDepth messages. It
// parses only the parts that are long enough for that, and so nothing of a message below 20 kB.
func IsTooDeep(m proto.Message, encoded []byte) bool {
	if len(encoded) < minLevelSize*format.MaxRowDepth {
		return false
	}
	return layoutOf(m.ProtoReflect().Descriptor()).exceeds(encoded, format.MaxRowDepth)
}

// exceeds reports whether the encoded message b, which counts as one level, has more than depth
// levels. l describes b's type.
func (l *layout) exceeds(b []byte, depth int) bool {
	if depth == 0 {
		return true
	}

	for len(b) >= minLevelSize*depth {
		number, content, size := consumeField(b)
		if size < 0 { // the encoder writes no malformed field, so this group is too deep for protowire
			return true
		}
		if len(content) >= minLevelSize*(depth-1) {
			if inner := l.field(number); inner != nil && inner.exceeds(content, depth-1) {
				return true
			}
		}
		b = b[size:]
	}
	return false
}
