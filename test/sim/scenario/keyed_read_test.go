package scenario

import (
	"context"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/understudytest"
)

// writeUnstable makes another client start a write that the primary executes, but that never
// reaches the backup.
func (g *rowGroup) writeUnstable(method, keys, ops string) {
	writer := g.Dial("writer")
	if err := writer.Invoke(g.t.Context(), rowsRun, &rowScript{Oneofs: []string{"z"}}, new(script)); err != nil {
		g.t.Fatal(err)
	}
	time.Sleep(100 * time.Millisecond)
	drop(g.Cluster, "replica0", "replica1")
	drop(g.Cluster, "writer", "replica1")
	ctx, cancel := context.WithTimeout(g.t.Context(), 10*time.Millisecond)
	defer cancel()
	if writer.Invoke(ctx, method, &rowScript{Name: ops, Oneofs: []string{keys}}, new(script)) == nil {
		g.t.Fatal("the write was acknowledged without the backup")
	}
}

func TestKeyedReadWaitsOnlyForItsKeys(t *testing.T) {
	for name, tt := range map[string]struct {
		method, written, read string
		waits                 bool
	}{
		"other key":          {rowsRun, "a", "b", false},
		"same key":           {rowsRun, "a", "a", true},
		"one of several":     {rowsRun, "a", "b,a", true},
		"same first segment": {rowsRun, "a/1", "a/2", true},
		"keyless write":      {rowsAll, "a", "a", true},
	} {
		t.Run(name, func(t *testing.T) {
			withRows(t, func(t *testing.T, g *rowGroup) {
				g.writeUnstable(tt.method, tt.written, "add:1")
				got, err := g.call(50*time.Millisecond, rowsGet, tt.read, "")
				if waited := status.Code(err) == codes.DeadlineExceeded; waited != tt.waits || got != "" {
					t.Errorf("read returned %q, %v; want it to wait: %v", got, err, tt.waits)
				}
			}, understudytest.Level(understudy.Stable))
		})
	}
}

// A read has seen a write that then dies with the primary and its client. The reader must not have
// received it.
func TestKeyedReadReturnsNoWriteThatIsLost(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		g.writeUnstable(rowsRun, "a", "add:lost")
		wait := g.start(rowsGet, "a", "", "")
		g.Network().Kill("writer")
		g.Kill(0)
		wait()
		g.want(rowsGet, "a", "", "")
	}, understudytest.Level(understudy.Stable))
}
