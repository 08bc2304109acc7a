package node

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
)

func TestOnlyUnrequestedStopIsAnError(t *testing.T) {
	failure := errors.New("the listener has failed")
	for cause, want := range map[error]error{nil: nil, errStopped: nil, failure: failure} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithCancelCause(t.Context())
			cancel(cause)
			if err := newTestNode(t).runIncarnations(ctx); !errors.Is(err, want) {
				t.Errorf("cause %v: got %v, want %v", cause, err, want)
			}
		})
	}
}
