package transfer

import (
	"bytes"
	"cmp"
	"errors"
	"io"
	"testing"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/checkpoint"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func writeCheckpoint(w io.Writer) error {
	return checkpoint.Write(w, []*pb.CheckpointHeader{{Executed: 7}}, func(w io.Writer) error {
		_, err := io.WriteString(w, "state")
		return err
	})
}

func newStager(t *testing.T, memory *budget.Account) *Stager {
	return &Stager{NewSpool: func() *checkpoint.Spool { return checkpoint.NewSpool(t.TempDir(), 1<<20, memory) }}
}

func TestStageRejectsAndFreesIncompleteCheckpoint(t *testing.T) {
	t.Parallel()
	var whole bytes.Buffer
	if err := writeCheckpoint(&whole); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		size         int
		result, want error
	}{
		{whole.Len() - 1, nil, checkpoint.ErrCorrupt},
		{whole.Len(), ErrStalled, ErrStalled}, // as when the donor cannot confirm its output
	} {
		memory := &budget.Unbounded().Transfer
		_, err := newStager(t, memory).Stage(func(w io.Writer) error {
			_, err := w.Write(whole.Bytes()[:c.size])
			return cmp.Or(err, c.result)
		})
		if !errors.Is(err, c.want) || memory.Bytes() != 0 {
			t.Errorf("Stage = %v with %d bytes in use, want %v and 0", err, memory.Bytes(), c.want)
		}
	}
}

func TestDetachedCheckpointOutlivesItsSource(t *testing.T) {
	t.Parallel()
	memory := &budget.Unbounded().Transfer
	s, err := newStager(t, memory).Stage(writeCheckpoint)
	if err != nil {
		t.Fatal(err)
	}
	held := s.Detach()
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	c, err := held.Checkpoint()
	if err != nil {
		t.Fatal(err)
	}
	if state, err := io.ReadAll(c.State()); string(state) != "state" || c.Header.GetExecuted() != 7 {
		t.Errorf("got %q at entry %d (%v), want the staged state at entry 7", state, c.Header.GetExecuted(), err)
	}
	if err := held.Close(); err != nil || memory.Bytes() != 0 {
		t.Errorf("Close = %v with %d bytes in use, want nil and 0", err, memory.Bytes())
	}
}
