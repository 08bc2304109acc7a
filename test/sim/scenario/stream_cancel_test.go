package scenario

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/understudytest"
)

// When a caller cancels, closes its connection or crashes, its stream handler receives an error and
// notifies the other chat users. That also holds if the primary crashes at the same time.
func TestStreamHandlerSeesCallerLeave(t *testing.T) {
	t.Parallel()
	type cluster = *understudytest.Cluster
	type conn = *grpc.ClientConn
	type leaveFunc func(cluster, conn, context.CancelFunc)
	for name, tt := range map[string]struct {
		leave            leaveFunc
		earliest, latest time.Duration
	}{
		"cancels": {func(_ cluster, _ conn, cancel context.CancelFunc) { cancel() },
			0, 100 * time.Millisecond},
		"closes its connection": {func(_ cluster, to conn, _ context.CancelFunc) {
			_ = to.Close()
		}, 0, 4 * time.Second},
		"dies": {func(c cluster, _ conn, _ context.CancelFunc) { c.Network().Kill("eve") },
			3 * time.Second, 4500 * time.Millisecond},
		"cancels, and the primary dies": {func(c cluster, _ conn, cancel context.CancelFunc) {
			cancel()
			c.Kill(c.Primary())
		}, 0, 4 * time.Second},
		"dies with the primary": {func(c cluster, _ conn, _ context.CancelFunc) {
			c.Network().Kill("eve")
			c.Kill(c.Primary())
		}, 3 * time.Second, 7 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerRoom, understudytest.Level(understudy.Stable),
					understudytest.Logger(verbose))
				join := func(ctx context.Context, user string) (*grpc.ClientConn, grpc.ClientStream) {
					conn := c.Dial(user)
					stream, err := openStream(ctx, conn, "Talk")
					if err == nil {
						err = testservice.Send(stream, user)
					}
					if err != nil {
						t.Fatal(err)
					}
					return conn, stream
				}
				wantLine := func(stream grpc.ClientStream, want string) {
					t.Helper()
					if line, err := testservice.Receive(stream); line != want || err != nil {
						t.Fatalf("Receive() = %q, %v; want %q", line, err, want)
					}
				}
				all, end := context.WithTimeout(t.Context(), 20*time.Second)
				defer end()
				_, ada := join(all, "ada")
				wantLine(ada, "ada comes")
				ctx, cancel := context.WithCancel(all)
				defer cancel()
				conn, eve := join(ctx, "eve")
				wantLine(ada, "eve comes")
				wantLine(eve, "ada comes")
				began := time.Now()
				tt.leave(c, conn, cancel)
				wantLine(ada, "eve is gone")
				if took := time.Since(began); took < tt.earliest || took > tt.latest {
					t.Errorf("the notification took %v, want %v to %v", took, tt.earliest, tt.latest)
				}
			})
		})
	}
}
