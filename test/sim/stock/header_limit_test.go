package stock

import (
	"context"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/understudytest"
)

// grpc-go reads this variable when the process starts, and then limits headers to 8 KiB by default.
const smallHeaderLimit = "GRPC_GO_EXPERIMENTAL_ENABLE_8KB_DEFAULT_HEADER_LIST_SIZE"

func TestConnectionsDoNotDependOnTheDefaultHeaderLimit(t *testing.T) {
	if os.Getenv(smallHeaderLimit) == "" {
		t.Parallel()
		child := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
		child.Env = append(os.Environ(), smallHeaderLimit+"=true")
		if output, err := child.CombinedOutput(); err != nil {
			t.Fatalf("%v\n%s", err, output)
		}
		return
	}

	run(t, func(t *testing.T) {
		large := strings.Repeat("x", 100<<10)
		var runs atomic.Int32
		check := func(ctx context.Context) error {
			runs.Add(1)
			if len(metadata.ValueFromIncomingContext(ctx, "refuse")) > 0 && runs.Load() < 10 {
				return status.Error(codes.InvalidArgument, large)
			}
			return nil
		}
		c := newBareLedgers(t, understudytest.ServerOptions(checkThenAuthenticate(check)...))
		epoch := c.View().Epoch

		for _, conn := range []*grpc.ClientConn{
			c.Dial("library"), c.DialStock("stock", []int{1}, grpc.WithMaxHeaderListSize(1<<20)),
		} {
			runs.Store(0)
			expectReads(t, conn, "InvalidArgument", "refuse", "yes")
			if got := runs.Load(); got != 2 {
				t.Fatalf("two calls took %d attempts", got)
			}

			ctx, cancel := context.WithTimeout(withMetadata("padding", large), time.Second)
			expect(t, invoke(ctx, conn, "/stock.Ledger/Count", wrapperspb.String("")), "0//")
			cancel()
			expectReads(t, conn, "0//", "padding", large)
		}

		if c.View().Epoch != epoch {
			t.Error("the primary has changed")
		}
	})
}
