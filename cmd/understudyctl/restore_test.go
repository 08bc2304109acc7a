package main

import (
	"context"
	"errors"
	"io"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// A snapshot with a newer protocol must be refused before the group's name is reserved.
func TestRestoreOfANewerSnapshotReservesNothing(t *testing.T) {
	t.Parallel()
	g := &group{
		cluster: cluster{globalFlags: &globalFlags{timeout: time.Minute}},
		name:    "shop",
		store:   memory.NewStore().Client("shop"),
	}
	// The command prompts for replicas once it has reserved the name.
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	r := &restorer{group: g, out: io.Discard, progress: cancelOnWrite(cancel)}

	err := r.restore(ctx, restoreSource{group: "shop", protocol: wire.Protocol + 1})
	if !errors.Is(err, format.ErrNewer) {
		t.Errorf("restore returned %v, want format.ErrNewer", err)
	}
	if view, err := g.readOnce(t.Context()); !errors.Is(err, errNoPrimary) {
		t.Errorf("the store has %+v, %v; want no group", view.Group, err)
	}
}

type cancelOnWrite context.CancelFunc

func (cancel cancelOnWrite) Write(p []byte) (int, error) {
	cancel()
	return len(p), nil
}
