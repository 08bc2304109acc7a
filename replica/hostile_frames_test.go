package replica_test

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/understudytest"
)

// writeWithholdingFrames sends a call to the primary only, while flooding the backups with an
// unrelated request frame.
func (env *hostileEnv) writeWithholdingFrames(seqNum uint64, streams []stream) {
	env.t.Helper()
	ctx, stop := context.WithCancel(env.t.Context())
	var junk sync.WaitGroup
	for _, st := range streams {
		junk.Go(func() {
			for ctx.Err() == nil {
				_ = st.Send(&pb.AttachRequest{Frames: []*pb.Frame{{Group: env.group, Session: env.session,
					SeqNum:      1 << 40,
					Outstanding: 1 << 40, Method: write, Message: []byte("x")}}})
				time.Sleep(5 * time.Millisecond)
			}
		})
	}
	defer junk.Wait()
	defer stop()
	env.mustWrite(seqNum, fmt.Sprint("withheld ", seqNum))
}

// attachToBackups connects the hostile client to both backups, and waits until they have reported
// the connections to the primary.
func (env *hostileEnv) attachToBackups() (streams []stream) {
	env.t.Helper()
	for i := 1; i < 3; i++ {
		st := env.attachOwn(i)
		sendAttach(env.t, st, &pb.AttachRequest{AcknowledgedEpoch: env.epoch})
		streams = append(streams, st)
	}
	for env.c.Replica(0).Status().Detached > 0 {
		time.Sleep(time.Millisecond)
	}
	return streams
}

// At Stable, a client that withholds its requests from the backups delays at most a few calls of
// other clients.
func TestWithheldFramesRarelyDelayOtherClients(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t, understudytest.Level(understudy.Stable))
		streams := s.attachToBackups()
		slow := 0
		for q := range uint64(20) {
			var hostile sync.WaitGroup
			hostile.Go(func() { s.writeWithholdingFrames(q+1, streams) })
			time.Sleep(time.Millisecond) // let the primary order the hostile call
			start := time.Now()
			if err := s.good.Invoke(t.Context(), write, wrapperspb.String("good"),
				new(wrapperspb.Int64Value)); err != nil {
				t.Fatal(err)
			}
			if took := time.Since(start); took > 5*time.Millisecond {
				slow++
				if took > 50*time.Millisecond {
					t.Errorf("well-behaved call took %v, want at most 50ms", took)
				}
			}
			hostile.Wait()
			s.wrote = append(s.wrote, "good")
		}
		if slow == 0 || slow > 3 {
			t.Errorf("%d of 20 well-behaved calls were delayed, want 1 to 3", slow)
		}
	})
}

// A client that withholds its requests from the backups cannot make a failover lose the
// acknowledged calls of other clients.
func TestWithheldFramesCauseNoDataLoss(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		streams := s.attachToBackups()
		for q := range uint64(3) {
			s.writeWithholdingFrames(q+1, streams)
			time.Sleep(200 * time.Millisecond) // let the backups fetch the request from the primary
		}
		s.writeWithholdingFrames(4, streams)
		n := new(wrapperspb.Int64Value)
		if err := s.good.Invoke(t.Context(), write, wrapperspb.String("good"), n); err != nil {
			t.Fatal(err)
		}
		s.wrote = append(s.wrote, "good")
		time.Sleep(time.Millisecond)
		s.c.Kill(0)
		s.checkServingOn(1, 2)
	})
}
