// Package snapshot encodes snapshot files, from which an operator can re-create a group.
//
//	magic       8 bytes: a magic string and the format version, which is added to '0'
//	header      a length-prefixed SnapshotHeader
//	checkpoint  in the format of package checkpoint
//	records     length-prefixed journal records that follow the checkpoint, if any
//	footer      the length of the checkpoint, and the SHA-256 of all preceding bytes
//
// Lengths are little-endian 64-bit integers.
package snapshot

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"iter"
	"math"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/format"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const (
	magic      = "usdysnp"
	magicSize  = len(magic) + 1 // with the version
	lengthSize = 8
	footerSize = lengthSize + sha256.Size
)

// The errors of Open for invalid input. It returns format.ErrNewer for a later format, and
// format.ErrOlder for a protocol that was never released.
var (
	ErrFormat  = errors.New("not an Understudy snapshot")
	ErrCorrupt = errors.New("the snapshot is truncated or corrupt")
)

// Write writes a snapshot file in one pass. records may be nil. Open rejects partial output.
func Write(
	w io.Writer, header *pb.SnapshotHeader, writeCheckpoint func(io.Writer) error, records iter.Seq2[[]byte, error],
) error {
	encoded, err := proto.Marshal(header)
	if err != nil {
		return err
	}
	sum := sha256.New()
	out := bufio.NewWriterSize(io.MultiWriter(w, sum), checkpoint.ChunkSize) // Flush reports any write error
	_, _ = out.Write(appendField(append([]byte(magic), '0'+format.Snapshot), encoded))
	var size byteCount
	if err := writeCheckpoint(io.MultiWriter(out, &size)); err != nil {
		return err
	}
	if records != nil {
		for record, err := range records {
			if err != nil {
				return err
			}
			_, _ = out.Write(appendField(nil, record))
		}
	}
	_, _ = out.Write(binary.LittleEndian.AppendUint64(nil, uint64(size)))
	if err := out.Flush(); err != nil {
		return err
	}
	_, err = w.Write(sum.Sum(nil))
	return err
}

// File is a verified snapshot file.
type File struct {
	Header           *pb.SnapshotHeader
	CheckpointHeader *pb.CheckpointHeader // the library's part of the checkpoint
	Checkpoint       *io.SectionReader
	Checksum         []byte

	records *io.SectionReader
}

// Open verifies all of r, which must not change while the result is in use.
func Open(r *io.SectionReader) (*File, error) {
	footer, err := verify(r)
	if err != nil {
		return nil, err
	}
	body := io.NewSectionReader(r, 0, r.Size()-footerSize)
	a := &File{Header: new(pb.SnapshotHeader), Checksum: footer[lengthSize:]}
	header, start, err := readField(body, int64(magicSize))
	if err != nil {
		return nil, err
	}
	size := int64(binary.LittleEndian.Uint64(footer))
	if proto.Unmarshal(header, a.Header) != nil || size < 0 || size > body.Size()-start {
		return nil, ErrCorrupt
	}
	a.Checkpoint = io.NewSectionReader(body, start, size)
	a.records = io.NewSectionReader(body, start+size, body.Size()-start-size)
	c, err := checkpoint.Open(a.Checkpoint, size)
	if err != nil {
		return nil, err
	}
	a.CheckpointHeader = c.Header

	// The newest protocol that a caller accepts is its own decision.
	if err := format.CheckProtocol("the snapshot has protocol", c.Header.GetProtocol(), math.MaxUint32); err != nil {
		return nil, err
	}
	return a, nil
}

// verify checks the magic string, the version and the checksum, and returns the footer.
func verify(r *io.SectionReader) ([]byte, error) {
	start := make([]byte, magicSize)
	footer := make([]byte, footerSize)
	switch _, err := r.ReadAt(start, 0); {
	case err != nil && !errors.Is(err, io.EOF):
		return nil, err
	case string(start[:len(magic)]) != magic || start[len(magic)] < '1':
		return nil, ErrFormat
	}
	if err := format.Check("the snapshot has format", uint32(start[len(magic)]-'0'), format.Snapshot); err != nil {
		return nil, err
	}
	if r.Size() < int64(magicSize+lengthSize+footerSize) {
		return nil, ErrCorrupt
	}
	sum := sha256.New()
	all := io.NewSectionReader(r, 0, r.Size())
	if _, err := io.CopyN(sum, all, r.Size()-footerSize); err != nil {
		return nil, err
	}
	if _, err := io.ReadFull(all, footer); err != nil {
		return nil, err
	}
	sum.Write(footer[:lengthSize])
	if !bytes.Equal(sum.Sum(nil), footer[lengthSize:]) {
		return nil, fmt.Errorf("%w: checksum mismatch", ErrCorrupt)
	}
	return footer, nil
}

// Records iterates over the journal records, and stops after an error.
func (a *File) Records(yield func([]byte, error) bool) {
	for offset := int64(0); offset < a.records.Size(); {
		record, next, err := readField(a.records, offset)
		if !yield(record, err) || err != nil {
			return
		}
		offset = next
	}
}

func appendField(b, field []byte) []byte {
	return append(binary.LittleEndian.AppendUint64(b, uint64(len(field))), field...)
}

// readField returns the length-prefixed field at offset, and the offset of the next one.
func readField(r *io.SectionReader, offset int64) (field []byte, next int64, err error) {
	rest := io.NewSectionReader(r, offset, r.Size()-offset)
	var size int64
	if err := binary.Read(rest, binary.LittleEndian, &size); err != nil {
		return nil, 0, err
	}
	if size < 0 || size > rest.Size()-lengthSize {
		return nil, 0, ErrCorrupt
	}
	field = make([]byte, size)
	_, err = io.ReadFull(rest, field)
	return field, offset + lengthSize + size, err
}

// byteCount counts the bytes written to it.
type byteCount int64

// Write implements io.Writer.
func (c *byteCount) Write(b []byte) (int, error) {
	*c += byteCount(len(b))
	return len(b), nil
}

// ChunkWriter adapts a function that sends one message to io.Writer. The function receives at most
// checkpoint.ChunkSize bytes at a time, and must not retain them.
type ChunkWriter func(chunk []byte) error

// Write implements io.Writer.
func (send ChunkWriter) Write(b []byte) (n int, err error) {
	for ; n < len(b); n += checkpoint.ChunkSize {
		if err := send(b[n:min(len(b), n+checkpoint.ChunkSize)]); err != nil {
			return n, err
		}
	}
	return len(b), nil
}

// ReceiveChunks copies the messages of a stream to w until receive returns io.EOF.
func ReceiveChunks[M interface{ GetChunk() []byte }](w io.Writer, receive func() (M, error)) error {
	for {
		message, err := receive()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if _, err := w.Write(message.GetChunk()); err != nil {
			return err
		}
	}
}
