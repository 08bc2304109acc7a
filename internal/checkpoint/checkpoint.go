// Package cut has the form in which a replica's state leaves its memory: a cut is the state after
// one turn, whole, with what the protocol knows as of that turn. It is the same on the wire and in
// a file.
//
//	head     8 bytes: the format, and its number
//	history  what the protocol knows, as messages that are preceded by their lengths
//	state    the application's bytes
//	end      how long these two are, and a CRC32C of all before it
//
// So a cut is written in one go, to any io.Writer, and whoever reads it knows that it is whole
// before anything of it is used. A [Spool] takes one that comes over a network.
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

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// ChunkSize is the most that Write gives its writer at once, in bytes. A message of it fits into
// gRPC's buffers of 32 KiB: for larger ones it takes 1 MiB, and clears all of it, each time.
const ChunkSize = 32<<10 - 64

const (
	magic     = "usdycut" // what a cut begins with
	format    = 1         // in the byte behind that
	headerLen = int64(len(magic) + 1)
	footerLen = 8 + 8 + 4
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// whole is the checksum of whatever has its own checksum behind it, such as nothing.
var crcResidue = crc32.Checksum(make([]byte, 4), castagnoli)

// Write writes a cut: the parts of its history, and the application's bytes, which state writes. An
// error leaves a cut that Open refuses; it is w's, if w had one.
func Write(w io.Writer, history []*pb.History, state func(io.Writer) error) error {
	c := &writer{w: w}
	c.write(append([]byte(magic), format))
	start := c.written
	for _, part := range history {
		if _, err := protodelim.MarshalTo(c, part); err != nil {
			return err
		}
	}
	historyLen := c.written - start
	start = c.written
	switch err := state(c); {
	case c.err != nil: // who writes the state may have ignored it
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

// writer gathers what is written into chunks, and counts and sums it. After an error it writes
// nothing more, and keeps the error.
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
		if b = b[n:]; len(c.chunk) == cap(c.chunk) {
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

// Cut is a cut that is whole.
type Checkpoint struct {
	History *pb.History

	r            io.ReaderAt
	offset, size int64 // where the application's bytes are
}

// State reads the application's bytes. Each call begins at their beginning.
func (c *Checkpoint) State() io.Reader { return io.NewSectionReader(c.r, c.offset, c.size) }

// ErrDamaged is in Open's error when a cut isn't what was written: it has been cut off, or changed.
var ErrCorrupt = errors.New("cut: it isn't whole")

// Open reads all of a cut, which r has from its beginning, in so many bytes. It returns it only if
// it is whole. Its errors are ErrDamaged, one that names a format which this version can't read,
// and r's. r must stay as it is while the cut is in use.
func Open(r io.ReaderAt, size int64) (*Checkpoint, error) {
	sum := crc32.New(castagnoli)
	if _, err := io.CopyBuffer(sum, io.NewSectionReader(r, 0, size), make([]byte, ChunkSize)); err != nil {
		return nil, err
	}
	return open(r, size, sum.Sum32())
}

// open is Open for who knows the checksum of all bytes.
func open(r io.ReaderAt, size int64, sum uint32) (*Checkpoint, error) {
	if size < headerLen+footerLen {
		return nil, fmt.Errorf("%w: it has %d bytes", ErrCorrupt, size)
	}
	header, err := readAt(r, 0, headerLen)
	if err != nil {
		return nil, err
	}
	if string(header[:len(magic)]) != magic || sum != crcResidue {
		return nil, fmt.Errorf("%w: its beginning, or its checksum, isn't a cut's", ErrCorrupt)
	}
	if f := header[len(magic)]; f != format {
		return nil, fmt.Errorf("cut: it is of format %d, and this version reads format %d", f, format)
	}
	footer, err := readAt(r, size-footerLen, footerLen)
	if err != nil {
		return nil, err
	}
	historyLen, stateLen := binary.LittleEndian.Uint64(footer), binary.LittleEndian.Uint64(footer[8:])
	if bodyLen := uint64(size - headerLen - footerLen); historyLen > bodyLen || stateLen != bodyLen-historyLen {
		return nil, fmt.Errorf("%w: its parts are said to have %d and %d bytes, and have %d", ErrCorrupt, historyLen,
			stateLen, bodyLen)
	}
	c := &Checkpoint{History: new(pb.History), r: r, offset: headerLen + int64(historyLen), size: int64(stateLen)}
	parts := bufio.NewReader(io.NewSectionReader(r, headerLen, int64(historyLen)))
	merge := protodelim.UnmarshalOptions{UnmarshalOptions: proto.UnmarshalOptions{Merge: true},
		MaxSize: max(int64(historyLen), 1)}
	for {
		switch err := merge.UnmarshalFrom(parts, c.History); {
		case errors.Is(err, io.EOF):
			return c, nil
		case err != nil:
			return nil, fmt.Errorf("cut: its history: %w", err)
		}
	}
}

// part reads some bytes.
func readAt(r io.ReaderAt, off, size int64) ([]byte, error) {
	b := make([]byte, size)
	_, err := io.ReadFull(io.NewSectionReader(r, off, size), b)
	return b, err
}
