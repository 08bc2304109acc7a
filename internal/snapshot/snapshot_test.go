package snapshot

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"io"
	"slices"
	"testing"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/format"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func sample(t *testing.T) []byte {
	var b bytes.Buffer
	if err := Write(&b, &pb.SnapshotHeader{Group: "g"}, func(w io.Writer) error {
		return checkpoint.Write(w, []*pb.CheckpointHeader{{Executed: 7}}, func(io.Writer) error { return nil })
	}, func(yield func([]byte, error) bool) { _ = yield([]byte("a"), nil) && yield([]byte("bc"), nil) }); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

func read(b []byte) (a *File, records []string, err error) {
	if a, err = Open(io.NewSectionReader(bytes.NewReader(b), 0, int64(len(b)))); err != nil {
		return nil, nil, err
	}
	for record, err := range a.Records {
		if err != nil {
			return nil, nil, err
		}
		records = append(records, string(record))
	}
	return a, records, nil
}

func TestRoundTrip(t *testing.T) {
	a, records, err := read(sample(t))
	if err != nil || a.Header.GetGroup() != "g" || a.CheckpointHeader.GetExecuted() != 7 ||
		!slices.Equal(records, []string{"a", "bc"}) {
		t.Errorf("read() = %+v, %q, %v", a, records, err)
	}
}

func TestEveryTruncationAndByteFlipIsRejected(t *testing.T) {
	for i := range sample(t) {
		b := sample(t)
		if _, _, err := read(b[:i]); err == nil {
			t.Errorf("accepted the first %d bytes", i)
		}
		b[i] ^= 0xff
		if _, _, err := read(b); err == nil {
			t.Errorf("accepted a change to byte %d", i)
		}
		body := b[:len(b)-sha256.Size]
		sum := sha256.Sum256(body)
		_, _, _ = read(append(body, sum[:]...)) // an invalid length with a valid checksum must not panic
	}
}

// A later format may have another footer, so its checksum must not be verified.
func TestNewerFormatIsNotCorrupt(t *testing.T) {
	b := sample(t)
	b[len(magic)]++
	if _, _, err := read(b); !errors.Is(err, format.ErrNewer) {
		t.Errorf("Open = %v, want ErrNewer", err)
	}
}
