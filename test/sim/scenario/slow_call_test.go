package scenario

import (
	"context"
	"fmt"
	"io"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// More calls than fit in a session's window pass a slow call. One-way calls keep their order.
func TestSlowCallDoesNotStopConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		arrived := make(chan struct{}, 1)
		release := make(chan struct{})
		delay := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			if name, _ := req.(*wrapperspb.StringValue); name.GetValue() == "slow" {
				arrived <- struct{}{}
				<-release
			}
			return next(ctx, req)
		}
		c := newReflected(t, 1, registerLedger, understudytest.Logger(verbose),
			understudytest.ServerOptions(grpc.ChainUnaryInterceptor(delay)),
			understudytest.Load(fakeload.Busy))
		conn := c.Dial("client")
		slow := make(chan error)
		go func() {
			_, err := add(t.Context(), conn, "slow")
			slow <- err
		}()
		<-arrived
		ctx, cancel := context.WithTimeout(t.Context(), 15*time.Second)
		defer cancel()
		const n = 8300
		for i := range n {
			if err := addOneWay(ctx, conn, fmt.Sprint("note ", i)); err != nil {
				t.Error(err)
				break
			}
		}
		if err := transport.Flush(ctx, conn); err != nil {
			t.Error(err)
		}
		if at, err := add(ctx, conn, "fast"); err != nil || at != n+1 {
			t.Errorf("add() = %d, %v; want %d", at, err, n+1)
		}
		close(release)
		if err := <-slow; err != nil {
			t.Error(err)
		}
		for i, e := range c.State(0).(*ledger).all() {
			if strings.HasPrefix(e.Name, "note") && e.Name != fmt.Sprint("note ", i) {
				t.Fatalf("entry %d is %q", i, e.Name)
			}
		}
	})
}

// Once a slow call has used up the session's window, credits and half-closes wait like messages.
func TestSlowCallFailsNoStream(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		const n = 8300
		busy := g.open(g.conn, rowsEdit, "busy")
		closing := g.open(g.conn, rowsEdit, "closing")
		wait := g.start(rowsRun, "a", "hold", "")
		var wg sync.WaitGroup
		wg.Go(func() {
			for i := 0; i < n && testservice.Send(busy, "") == nil; i++ {
			}
		})
		wg.Go(func() {
			for range n {
				if _, err := testservice.Receive(busy); err != nil {
					t.Errorf("busy stream: %v", err)
					return
				}
			}
		})
		time.Sleep(3 * time.Second)
		_ = closing.CloseSend()
		time.Sleep(time.Second)
		g.release()
		wait()
		if _, err := testservice.Receive(closing); status.Convert(err).Message() != io.EOF.Error() {
			t.Errorf("half-closed stream: %v, want the handler's EOF", err)
		}
		wg.Wait()
	})
}
