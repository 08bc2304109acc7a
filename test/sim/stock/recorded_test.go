package stock

import (
	"context"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// recorder is a ledger whose primary records a write, and returns a second later.
type recorder struct{ *ledger }

var recorderDesc = testservice.Describe("stock.Recorder", testservice.Unary("Add", recorder.record))

func (r recorder) record(ctx context.Context, in text) (text, error) {
	defer time.Sleep(time.Second)
	return in, understudy.RecordWrite(ctx, []byte(in.Value), func() error { return r.ApplyWrite([]byte(in.Value)) })
}

func (r recorder) ApplyWrite(write []byte) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lines = append(r.lines, string(write))
	return nil
}

// The entry replica is the primary. The stream runs with and without context values.
func TestStreamsRevealNoUnreplicatedWrites(t *testing.T) {
	for _, metadata := range [][]string{nil, {"user", "ada"}} {
		t.Run("", func(t *testing.T) {
			run(t, func(t *testing.T) {
				c := understudytest.New(t, 2, func(s grpc.ServiceRegistrar) replica.Snapshotter {
					l := registerLedger(s).(*ledger)
					s.RegisterService(&recorderDesc, recorder{l})
					return l
				}, withOptions(replica.WithStockClients(),
					replica.WithPrincipal(userOf), replica.WithPrimaryOnly("stock.Recorder")),
					understudytest.ServerOptions(grpc.ChainStreamInterceptor(authenticateStream)))
				conn := c.DialStock("client", []int{0})
				counts := open(t, conn, "/stock.Ledger/CountEach", metadata...)
				write := async(func() string {
					return invoke(t.Context(), conn, "/stock.Recorder/Add", wrapperspb.String("a"))
				})
				time.Sleep(100 * time.Millisecond)
				count := exchange(counts, "")
				time.Sleep(time.Millisecond)
				if n := len(c.State(1).(*ledger).all()); n != 1 {
					t.Errorf("the stream returned %q while the backup had %d writes", count, n)
				}
				<-write
			})
		})
	}
}
