// Package checkpoint encodes checkpoints: a snapshot of the service together with the protocol
// state at the same log entry. The format is the same on the wire and on disk.
//
//	magic    8 bytes: a magic string and the format version
//	header   the protocol state, as length-prefixed messages
//	state    the service's snapshot
//	footer   the lengths of header and state, and a CRC32C of all preceding bytes
//
// A checkpoint is written in one pass to any io.Writer, and is verified before any of it is used. A
// [Spool] buffers a checkpoint that arrives over the network.
package checkpoint

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"

	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/format"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// ChunkSize is the maximum number of bytes that Write passes to its writer at once. A chunk fits
// gRPC's pooled 32 KiB buffers. For each larger message gRPC would clear a 1 MiB buffer.
const ChunkSize = 32<<10 - 64

const (
	magic     = "usdycut"
	headerLen = int64(len(magic) + 1)
	footerLen = 8 + 8 + 4
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// crcResidue is the CRC of any data that is followed by its own CRC.
var crcResidue = crc32.Checksum(make([]byte, 4), castagnoli)

// Write writes a checkpoint that consists of header and the output of state. After an error, Open
// rejects the partial output. An error from w takes precedence over one from state.
func Write(w io.Writer, header []*pb.CheckpointHeader, state func(io.Writer) error) error {
	c := &writer{w: w}
	c.write(append([]byte(magic), format.Checkpoint))
	start := c.written
	for _, part := range header {
		if _, err := protodelim.MarshalTo(c, part); err != nil {
			return err
		}
	}
	historyLen := c.written - start
	start = c.written
	switch err := state(c); {
	case c.err != nil: // check separately, because the state callback may have ignored a write error
		return c.err
	case err != nil:
		return err
	}
	footer := binary.LittleEndian.AppendUint64(nil, uint64(historyLen))
	c.write(binary.LittleEndian.AppendUint64(footer, uint64(c.written-start)))
	c.write(binary.LittleEndian.AppendUint32(nil, c.sum))
	c.flush()
	return c.err
}

// writer buffers data into chunks and tracks its length and checksum. Errors are sticky.
type writer struct {
	w       io.Writer
	chunk   []byte
	written int64
	sum     uint32
	err     error
}

// Write implements io.Writer.
func (c *writer) Write(b []byte) (int, error) {
	c.write(b)
	if c.err != nil {
		return 0, c.err
	}
	return len(b), nil
}

func (c *writer) write(b []byte) {
	for len(b) > 0 && c.err == nil {
		if c.chunk == nil {
			c.chunk = make([]byte, 0, ChunkSize)
		}
		n := min(cap(c.chunk)-len(c.chunk), len(b))
		c.sum = crc32.Update(c.sum, castagnoli, b[:n])
		c.chunk = append(c.chunk, b[:n]...)
		c.written += int64(n)
		b = b[n:]
		if len(c.chunk) == cap(c.chunk) {
			c.flush()
		}
	}
}

func (c *writer) flush() {
	if len(c.chunk) > 0 && c.err == nil {
		_, c.err = c.w.Write(c.chunk)
		c.chunk = c.chunk[:0]
	}
}

// Checkpoint is a verified checkpoint.
type Checkpoint struct {
	Header *pb.CheckpointHeader

	r            io.ReaderAt
	offset, size int64 // of the service's snapshot in r
}

// State returns a new reader of the service's snapshot.
func (c *Checkpoint) State() io.Reader { return io.NewSectionReader(c.r, c.offset, c.size) }

// Size returns the size of the header and the service's snapshot in bytes.
func (c *Checkpoint) Size() int64 { return c.offset + c.size }

// ErrCorrupt is wrapped by Open's error if a checkpoint was truncated or modified.
var ErrCorrupt = errors.New("checkpoint: corrupt or truncated")

// Open verifies the checkpoint in the first size bytes of r. It fails with ErrCorrupt,
// format.ErrNewer or an error from r. r must not change while the result is in use.
func Open(r io.ReaderAt, size int64) (*Checkpoint, error) {
	sum := crc32.New(castagnoli)
	if _, err := io.CopyBuffer(sum, io.NewSectionReader(r, 0, size), make([]byte, ChunkSize)); err != nil {
		return nil, err
	}
	return open(r, size, sum.Sum32())
}

// open is like Open, but takes the precomputed CRC of the input.
func open(r io.ReaderAt, size int64, sum uint32) (*Checkpoint, error) {
	if size < headerLen+footerLen {
		return nil, fmt.Errorf("%w: only %d bytes", ErrCorrupt, size)
	}
	header, err := readAt(r, 0, headerLen)
	if err != nil {
		return nil, err
	}
	if string(header[:len(magic)]) != magic || header[len(magic)] == 0 || sum != crcResidue {
		return nil, fmt.Errorf("%w: bad magic string or checksum", ErrCorrupt)
	}
	if err := format.Check("the checkpoint has format", uint32(header[len(magic)]), format.Checkpoint); err != nil {
		return nil, err
	}
	footer, err := readAt(r, size-footerLen, footerLen)
	if err != nil {
		return nil, err
	}
	historyLen := binary.LittleEndian.Uint64(footer)
	stateLen := binary.LittleEndian.Uint64(footer[8:])
	if bodyLen := uint64(size - headerLen - footerLen); historyLen > bodyLen || stateLen != bodyLen-historyLen {
		return nil, fmt.Errorf("%w: footer declares %d + %d bytes, found %d", ErrCorrupt, historyLen,
			stateLen, bodyLen)
	}
	c := &Checkpoint{Header: new(pb.CheckpointHeader), r: r, offset: headerLen + int64(historyLen),
		size: int64(stateLen)}
	parts := bufio.NewReader(io.NewSectionReader(r, headerLen, int64(historyLen)))
	merge := protodelim.UnmarshalOptions{UnmarshalOptions: proto.UnmarshalOptions{Merge: true},
		MaxSize: max(int64(historyLen), 1)}
	for {
		switch err := merge.UnmarshalFrom(parts, c.Header); {
		case errors.Is(err, io.EOF):
			return c, nil
		case err != nil:
			return nil, fmt.Errorf("checkpoint: decode header: %w", err)
		}
	}
}

func readAt(r io.ReaderAt, off, size int64) ([]byte, error) {
	b := make([]byte, size)
	_, err := io.ReadFull(io.NewSectionReader(r, off, size), b)
	return b, err
}
