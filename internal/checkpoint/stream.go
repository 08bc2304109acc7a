package checkpoint

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Copy copies a checkpoint from r to w. It then returns ErrCorrupt if the checksum does not match.
func Copy(w io.Writer, r io.Reader) error {
	sum := crc32.New(castagnoli)
	if _, err := io.Copy(io.MultiWriter(w, sum), r); err != nil {
		return err
	}
	if sum.Sum32() != crcResidue {
		return fmt.Errorf("%w: bad checksum", ErrCorrupt)
	}
	return nil
}

// Peek returns the named fields of the header of the checkpoint in the first size bytes of r.
// Unlike Open, it verifies nothing, and holds only one message of a large header in memory.
func Peek(r io.ReaderAt, size int64, names ...protoreflect.Name) (*pb.CheckpointHeader, error) {
	if size < headerLen+footerLen {
		return nil, fmt.Errorf("%w: only %d bytes", ErrCorrupt, size)
	}
	footer, err := readAt(r, size-footerLen, footerLen)
	if err != nil {
		return nil, err
	}
	historyLen := binary.LittleEndian.Uint64(footer)
	if historyLen > uint64(size) {
		return nil, ErrCorrupt
	}

	h := new(pb.CheckpointHeader)
	parts := bufio.NewReader(io.NewSectionReader(r, headerLen, int64(historyLen)))
	var part []byte
	for {
		length, err := binary.ReadUvarint(parts)
		switch {
		case errors.Is(err, io.EOF):
			return h, nil
		case err != nil:
			return nil, err
		case length > historyLen:
			return nil, ErrCorrupt
		}

		part = slices.Grow(part[:0], int(length))[:length]
		if _, err := io.ReadFull(parts, part); err != nil {
			return nil, err
		}
		if err := mergeFields(h, part, names); err != nil {
			return nil, err
		}
	}
}

// mergeFields merges the named fields of an encoded header into h.
func mergeFields(h *pb.CheckpointHeader, encoded []byte, names []protoreflect.Name) error {
	fields := h.ProtoReflect().Descriptor().Fields()
	merge := proto.UnmarshalOptions{Merge: true}
	for len(encoded) > 0 {
		number, _, n := protowire.ConsumeField(encoded)
		if n < 0 {
			return ErrCorrupt
		}
		if f := fields.ByNumber(number); f != nil && slices.Contains(names, f.Name()) {
			if err := merge.Unmarshal(encoded[:n], h); err != nil {
				return err
			}
		}
		encoded = encoded[n:]
	}
	return nil
}
