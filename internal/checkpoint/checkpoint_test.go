package checkpoint

import (
	"bytes"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/iotest"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/format"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const maxMemory = 6 << 20 // the memory limit of the spools under test

// header returns a sample header, both split into parts and merged.
func header() (parts []*pb.CheckpointHeader, whole *pb.CheckpointHeader) {
	parts = []*pb.CheckpointHeader{
		{Executed: 7, LastTime: 3, Digest: 9, Starts: []*pb.Start{{Epoch: 1, FirstOrderNum: 1}}},
		{Sessions: []*pb.SessionState{{Session: 1, Nonce: make([]byte, 16)}}},
		{Replies: []*pb.LoggedReply{{Session: 1, SeqNum: 1, OrderNum: 2, Message: make([]byte, 5<<20)}}},
		{Replies: []*pb.LoggedReply{{Session: 1, SeqNum: 2, OrderNum: 3, Message: []byte("reply")}}},
	}
	whole = new(pb.CheckpointHeader)
	for _, p := range parts {
		proto.Merge(whole, p)
	}
	return parts, whole
}

func stateWriter(state []byte) func(io.Writer) error {
	return func(w io.Writer) error {
		_, err := w.Write(state)
		return err
	}
}

// A checkpoint can be read back repeatedly, whether it is spooled in memory or in a file.
func TestRoundTrip(t *testing.T) {
	t.Parallel()
	for name, size := range map[string]int{"empty": 0, "small": 1000, "large": maxMemory + 1000} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			state := make([]byte, size)
			_, _ = rand.NewChaCha8([32]byte{1}).Read(state)
			s := NewSpool(t.TempDir(), maxMemory, nil)
			parts, whole := header()
			if err := Write(s, parts, stateWriter(state)); err != nil {
				t.Fatal(err)
			}
			if inFile := s.file != nil; inFile != (size > maxMemory) {
				t.Errorf("size %d: unexpected spill to file = %v", size, inFile)
			}
			c, err := s.Checkpoint()
			if err != nil {
				t.Fatal(err)
			}
			if !proto.Equal(c.Header, whole) {
				t.Error("decoded header differs from the original")
			}
			for range 2 {
				if size <= 1000 {
					if err := iotest.TestReader(c.State(), state); err != nil {
						t.Error(err)
					}
				}
				if read, err := io.ReadAll(c.State()); err != nil || !bytes.Equal(read, state) {
					t.Errorf("decoded state differs from the original (err = %v)", err)
				}
			}
			if err := s.Close(); err != nil {
				t.Error(err)
			}
		})
	}
}

// A chunk must fit gRPC's pooled 32 KiB buffer, or gRPC would zero a 1 MiB buffer for every chunk.
func TestChunkFitsGRPCBuffer(t *testing.T) {
	t.Parallel()
	if size := proto.Size(&pb.FetchCheckpointResponse{Chunk: make([]byte, ChunkSize)}); size > 32<<10 {
		t.Errorf("chunk message has %d bytes, want at most 32 KiB", size)
	}
}

// Open detects every single-bit error and every truncation.
func TestOpenRejectsCorruptCheckpoint(t *testing.T) {
	t.Parallel()
	var b bytes.Buffer
	if err := Write(&b, []*pb.CheckpointHeader{{Executed: 7}}, stateWriter([]byte("state"))); err != nil {
		t.Fatal(err)
	}
	whole := b.Bytes()
	for bit := range 8 * len(whole) {
		damaged := bytes.Clone(whole)
		damaged[bit/8] ^= 1 << (bit % 8)
		c, err := Open(bytes.NewReader(damaged), int64(len(damaged)))
		if c != nil || !errors.Is(err, ErrCorrupt) {
			t.Errorf("Open with bit %d flipped = %v, want ErrCorrupt", bit, err)
		}
	}
	for size := range len(whole) {
		if c, err := Open(bytes.NewReader(whole), int64(size)); c != nil || !errors.Is(err, ErrCorrupt) {
			t.Errorf("Open truncated to %d bytes = %v, want ErrCorrupt", size, err)
		}
	}
}

func TestOpenReportsUnsupportedFormat(t *testing.T) {
	t.Parallel()
	b := append([]byte(magic), format.Checkpoint+1)
	b = append(b, make([]byte, 16)...)
	b = binary.LittleEndian.AppendUint32(b, crc32.Checksum(b, castagnoli))
	_, err := Open(bytes.NewReader(b), int64(len(b)))
	if !errors.Is(err, format.ErrNewer) || errors.Is(err, ErrCorrupt) || !strings.Contains(err.Error(), "format 2") {
		t.Errorf("Open = %v, want an error that names format 2 and is not ErrCorrupt", err)
	}
}

// Write fails if the state function fails, and also if that function ignores a write error.
func TestFailedWriteLeavesInvalidCheckpoint(t *testing.T) {
	t.Parallel()
	broken := errors.New("broken")
	s := NewSpool("", maxMemory, nil)
	err := Write(s, nil, func(w io.Writer) error {
		_, _ = w.Write(make([]byte, 3*ChunkSize))
		return broken
	})
	if !errors.Is(err, broken) {
		t.Errorf("Write = %v, want the state function's error", err)
	}
	if c, err := s.Checkpoint(); c != nil || !errors.Is(err, ErrCorrupt) {
		t.Errorf("Checkpoint = %v, want ErrCorrupt", err)
	}
	err = Write(failingWriter{broken}, nil, func(w io.Writer) error {
		_, _ = w.Write(make([]byte, 3*ChunkSize))
		return nil
	})
	if !errors.Is(err, broken) {
		t.Errorf("Write = %v, want the writer's error", err)
	}
}

type failingWriter struct{ error }

func (f failingWriter) Write([]byte) (int, error) { return 0, f.error }

func TestSpoolSpillsToUnlinkedFile(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	account := budget.Account{}
	s := NewSpool(dir, maxMemory, &account)
	for range 2 {
		if _, err := s.Write(make([]byte, maxMemory/2+1)); err != nil {
			t.Fatal(err)
		}
		if has := len(slices.Concat(s.memory...)); account.Bytes() != has {
			t.Errorf("spool holds %d bytes in memory, but the account shows %d", has, account.Bytes())
		}
	}
	if entries, err := os.ReadDir(dir); err != nil || len(entries) > 0 && !s.removeOnClose {
		t.Errorf("ReadDir = %v, %v; want an empty directory", entries, err)
	}
	if err := s.Close(); err != nil {
		t.Error(err)
	}
	_, err := NewSpool(dir+"/none", maxMemory, nil).Write(make([]byte, maxMemory+1))
	if !errors.Is(err, os.ErrNotExist) || !strings.Contains(err.Error(), "create spool file") {
		t.Errorf("Write with a missing directory = %v, want ErrNotExist", err)
	}
}

// FuzzOpen checks that every checkpoint that Open accepts survives a round trip.
func FuzzOpen(f *testing.F) {
	for _, state := range []string{"", "state"} {
		var b bytes.Buffer
		if err := Write(&b, []*pb.CheckpointHeader{{Executed: 7}}, stateWriter([]byte(state))); err != nil {
			f.Fatal(err)
		}
		f.Add(b.Bytes())
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		c, err := Open(bytes.NewReader(b), int64(len(b)))
		if err != nil {
			return
		}
		state, err := io.ReadAll(c.State())
		if err != nil {
			t.Fatal(err)
		}
		var again bytes.Buffer
		if err := Write(&again, []*pb.CheckpointHeader{c.Header}, stateWriter(state)); err != nil {
			t.Fatal(err)
		}
		if back, err := Open(bytes.NewReader(again.Bytes()), int64(again.Len())); err != nil ||
			!proto.Equal(back.Header, c.Header) {
			t.Fatalf("round trip changed the header (err = %v)", err)
		}
	})
}
