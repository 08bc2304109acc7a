package archive

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"io"
	"math/rand/v2"
	"os"
	"runtime"
	"testing"
	"testing/iotest"
	"time"

	"filippo.io/age"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func ignore(*pb.ArchiveObject, io.Reader) error { return nil }

func withFooter(data []byte) io.Reader {
	sum := footer{hash: sha256.New()}
	_, _ = sum.Write(data)
	return io.MultiReader(bytes.NewReader(data), bytes.NewReader(sum.bytes()))
}

// request returns entry k, with a request of the given size and an empty secret.
func request(k uint64, size int) logEntry {
	id := orderstate.MessageID{Session: 1, SeqNum: orderstate.SeqNum(k)}
	m := wire.NewSeal(nil).Message(id, 0, pingMethod, make([]byte, size))
	info := orderstate.OrderInfo{OrderNum: orderstate.OrderNum(k), Session: 1, SeqNum: id.SeqNum, First: 1,
		Time: int64(k), Digest: m.Digest}
	return logEntry{OrderInfo: info, origin: origin{epoch: orderstate.Start{Epoch: 1, First: 1}},
		message: wire.MessageToProto(m), checksum: k}
}

func encodeRequest(t testing.TB, k uint64, size int, stable uint64) []byte {
	r := encodeRecords(wire.NewSeal(nil), []logEntry{request(k, size)})[0]
	r.Stable = stable
	encoded, err := proto.Marshal(r)
	check(t, err)
	return encoded
}

// The file holds request(1, 3) in format 1. It must never be rewritten.
func TestStoredObjectLoadsUnlessChanged(t *testing.T) {
	t.Parallel()
	stored, err := os.ReadFile("testdata/segment1")
	check(t, err)
	check(t, readObject(bytes.NewReader(stored), "name", nil, func(m *pb.ArchiveObject, _ io.Reader) error {
		_, err := decodeSegment(segment{last: position{1, 1}}, m.GetSegment())
		return err
	}))

	expect := func(r io.Reader, name string, want error) {
		t.Helper()
		if err := readObject(r, name, nil, ignore); !errors.Is(err, want) || isProblem(err) != isProblem(want) {
			t.Fatalf("got %v, want %v", err, want)
		}
	}
	for i := range stored {
		flipped := bytes.Clone(stored)
		flipped[i] ^= 2
		expect(bytes.NewReader(flipped), "name", ErrDamaged)
		expect(bytes.NewReader(stored[:i]), "name", ErrDamaged)
		broken := io.MultiReader(bytes.NewReader(stored[:i]), iotest.ErrReader(io.ErrUnexpectedEOF))
		expect(broken, "name", io.ErrUnexpectedEOF)
	}
	expect(bytes.NewReader(stored), "renamed", ErrDamaged)
	expect(withFooter(append([]byte(magic), format.Archive+1, 0)), "name", format.ErrNewer)
}

func TestBufferYieldsEachStableEntryOnce(t *testing.T) {
	t.Parallel()
	for size, count := range map[int]uint64{0: 2*maxSegmentRecords + 3, 1 << 20: 10, maxSegmentBytes + 1: 3} {
		b := newBuffer(journal.Owner{}, summary{}, 32<<20)
		for k := range count {
			b.append(encodeRequest(t, k+1, size, k))
		}

		var after uint64
		for isFull := true; isFull; {
			var log []logEntry
			var err error
			log, isFull, err = b.next(after, time.Time{})
			check(t, err)
			if len(log) > maxSegmentRecords+1 || (len(log)-1)*size > maxSegmentBytes {
				t.Errorf("a segment has %d entries of %d bytes", len(log), size)
			}
			for _, e := range log {
				after++
				if e.position().entry != after || e.checksum != after {
					t.Fatalf("got %v, want entry %d", e.position(), after)
				}
			}
		}
		if after != count-1 {
			t.Errorf("got %d entries of %d bytes, want %d", after, size, count-1)
		}
	}
}

type discardingStore struct{ Store }

func (discardingStore) Put(_ context.Context, _ string, r io.Reader, _ int64) error {
	_, err := io.Copy(io.Discard, r)
	return err
}

// It is not parallel, because it measures the allocations of the process.
func TestBaseIsStreamedAndChecked(t *testing.T) {
	const size = 32 << 20
	key, err := age.GenerateX25519Identity() //nolint:staticcheck // many operators have such keys
	check(t, err)
	j, err := Wrap(fakedisk.NewUnlimited(journal.Sync, 0).Open(), discardingStore{}, WithRecipients(key.Recipient()))
	check(t, err)
	defer j.Close()

	var file bytes.Buffer
	check(t, checkpoint.Write(&file, []*pb.CheckpointHeader{{Executed: 7}, {LastTime: 9}}, func(w io.Writer) error {
		_, err := io.CopyN(w, rand.NewChaCha8([32]byte{}), size)
		return err
	}))

	// A buffered base would allocate at least its size. A streamed one needs 18 MB with the race
	// detector, and less without.
	limit := uint64(size / 2)
	if process.RaceFlag == "-race=true" {
		limit = size * 3 / 4
	}

	for _, want := range []error{nil, checkpoint.ErrCorrupt} {
		c, err := j.NewCheckpoint()
		check(t, err)
		_, err = c.Write(file.Bytes())
		check(t, errors.Join(err, j.Reset(journal.Owner{Group: 1}, 1, c), c.Close()))
		origin := j.buffer.Load().origin

		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		err = j.putBase(t.Context(), origin, new(pb.ArchiveObject))
		runtime.ReadMemStats(&after)
		allocated := after.TotalAlloc - before.TotalAlloc
		if !errors.Is(err, want) || allocated > limit || origin.at != (position{7, 9}) {
			t.Errorf("the base at %v: got %v and %d allocated bytes, want %v", origin.at, err, allocated, want)
		}
		file.Bytes()[size/2] ^= 1
	}
}

// FuzzDecoders passes its input to every decoder, behind a valid footer where that is needed.
func FuzzDecoders(f *testing.F) {
	stored, err := os.ReadFile("testdata/segment1")
	check(f, err)
	var file bytes.Buffer
	check(f, checkpoint.Write(&file, []*pb.CheckpointHeader{{Executed: 7}}, func(io.Writer) error { return nil }))
	f.Add(stored[:len(stored)-footerSize])
	f.Add(encodeRequest(f, 1, 3, 1))
	f.Add(file.Bytes())
	f.Add([]byte(segment{last: position{1, 1}}.stem() + ".0"))
	f.Add([]byte(base{number: 1}.stem() + ".0"))
	f.Add([]byte(timelineID{}.String() + "/"))

	f.Fuzz(func(t *testing.T, data []byte) {
		err := readObject(withFooter(data), "name", nil, ignore)
		if err != nil && !isProblem(err) && !errors.Is(err, ErrEncrypted) && !errors.Is(err, format.ErrNewer) {
			t.Errorf("unclassified error: %v", err)
		}

		if r := new(pb.JournalRecord); proto.Unmarshal(data, r) == nil {
			log, _ := decodeSegment(segment{last: position{1, 1}}, &pb.ArchiveSegment{Records: []*pb.JournalRecord{r}})
			if len(log) > 0 && !bytes.Equal(log[0].message.GetMessage(), make([]byte, 3)) {
				t.Errorf("accepted the forged request %v", log[0].message)
			}
		}

		// The rest must not panic.
		b := newBuffer(journal.Owner{}, summary{}, 1)
		b.append(data)
		_, _, _ = b.next(0, time.Time{})
		_, _ = checkpoint.Peek(bytes.NewReader(data), int64(len(data)), "executed")
		openStreams{}.describe(&logEntry{message: &pb.LoggedMessage{Message: data}})
		parseSegment(string(data))
		parseBase(string(data))
		parseSkip(string(data))
		parseTimeline(string(data))
	})
}
