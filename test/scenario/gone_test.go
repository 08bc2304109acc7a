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

// TestOthersHearWhoHasGone: the handler of a caller that has cancelled, closed its connection or
// died is told, on every replica at the same place; also when the primary dies with the caller.
func TestOthersHearWhoHasGone(t *testing.T) {
	t.Parallel()
	type cluster = *understudytest.Cluster
	type conn = *grpc.ClientConn
	type leaves func(cluster, conn, context.CancelFunc)
	for name, tt := range map[string]struct {
		goes     leaves
		at, most time.Duration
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
				comes := func(ctx context.Context, who string) (*grpc.ClientConn, grpc.ClientStream) {
					conn := c.Dial(who)
					stream, err := openStream(ctx, conn, "Talk")
					if err == nil {
						err = testservice.Send(stream, who)
					}
					if err != nil {
						t.Fatal(err)
					}
					return conn, stream
				}
				hears := func(stream grpc.ClientStream, want string) {
					t.Helper()
					if line, err := testservice.Receive(stream); line != want || err != nil {
						t.Fatalf("heard %q, %v, want %q", line, err, want)
					}
				}
				all, end := context.WithTimeout(t.Context(), 20*time.Second)
				defer end()
				_, ada := comes(all, "ada")
				hears(ada, "ada comes")
				ctx, cancel := context.WithCancel(all)
				defer cancel()
				conn, eve := comes(ctx, "eve")
				hears(ada, "eve comes")
				hears(eve, "ada comes")
				began := time.Now()
				tt.goes(c, conn, cancel)
				hears(ada, "eve is gone")
				if took := time.Since(began); took < tt.at || took > tt.most {
					t.Errorf("it took %v, want %v to %v", took, tt.at, tt.most)
				}
			})
		})
	}
}
