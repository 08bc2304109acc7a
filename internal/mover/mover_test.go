package mover

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/testutil/fakestore"
)

// newerRecord is a store whose record has a later format.
type newerRecord struct{ election.Election }

func (newerRecord) Read(context.Context) (election.State, error) {
	_, err := record.Decode("record", `{"format":2}`)
	return election.State{}, err
}

func TestNewerRecordIsNotRetried(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := New(Config{Service: "bank", Store: fakestore.Of(newerRecord{})})
		defer m.Close()
		began := time.Now()
		_, err := m.Survey(t.Context(), false)
		if waited := time.Since(began); !errors.Is(err, format.ErrNewer) || waited > 0 {
			t.Errorf("Survey returned %v after %v, want format.ErrNewer at once", err, waited)
		}
	})
}
