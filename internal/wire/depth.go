package wire

import (
	"google.golang.org/protobuf/encoding/protowire"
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
	isTooDeep, _ := layoutOf(m.ProtoReflect().Descriptor()).exceeds(encoded, format.MaxRowDepth)
	return isTooDeep
}

// exceeds reports whether the encoded message b, which counts as one level, has more than depth
// levels. l describes b's type. It ignores the fields that follow a malformed one.
//
// A group has an end tag instead of a length. Inside one, exceeds stops at that tag, and returns
// the bytes after it as rest. rest is nil if they are too few to matter.
func (l *layout) exceeds(b []byte, depth int) (isTooDeep bool, rest []byte) {
	if depth == 0 {
		return true, nil
	}

	for !isTooDeep && len(b) >= minLevelSize*depth {
		number, kind, tagSize := protowire.ConsumeTag(b)
		if kind == protowire.EndGroupType {
			return false, b[tagSize:]
		}

		// Do not let protowire find the end of a group. It would report a deep one as malformed,
		// and would parse its contents again at each level.
		if kind == protowire.StartGroupType && l.field(number) != nil {
			isTooDeep, b = l.field(number).exceeds(b[tagSize:], depth-1)
			continue
		}

		_, content, size := consumeField(b)
		if size < 0 {
			return false, nil
		}
		if len(content) >= minLevelSize*(depth-1) {
			if inner := l.field(number); inner != nil {
				isTooDeep, _ = inner.exceeds(content, depth-1)
			}
		}
		b = b[size:]
	}
	return isTooDeep, nil
}
