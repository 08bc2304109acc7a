package replica_test

import (
	"context"
	"errors"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

const (
	foreignPing  = testpb.TestService_Ping_FullMethodName
	foreignEmpty = testpb.TestService_PingEmpty_FullMethodName
	foreignError = testpb.TestService_PingError_FullMethodName
	foreignList  = testpb.TestService_PingList_FullMethodName
)

// foreignService implements a third-party .proto file, which has no Understudy options.
type foreignService struct {
	testpb.UnimplementedTestServiceServer
	handle func(ctx context.Context, value string) error
}

func (s foreignService) Ping(ctx context.Context, r *testpb.PingRequest) (*testpb.PingResponse, error) {
	return new(testpb.PingResponse), s.handle(ctx, r.GetValue())
}

func (s foreignService) PingError(ctx context.Context, r *testpb.PingErrorRequest) (*testpb.PingErrorResponse, error) {
	return new(testpb.PingErrorResponse), s.handle(ctx, r.GetValue())
}

// PingEmpty takes its value from the metadata.
func (s foreignService) PingEmpty(ctx context.Context, _ *testpb.PingEmptyRequest) (*testpb.PingEmptyResponse, error) {
	values := metadata.ValueFromIncomingContext(ctx, "value")
	if len(values) == 0 {
		return nil, status.Error(codes.NotFound, "no value")
	}
	return new(testpb.PingEmptyResponse), s.handle(ctx, values[0])
}

func (s foreignService) PingList(r *testpb.PingListRequest, stream testpb.TestService_PingListServer) error {
	return s.handle(stream.Context(), r.GetValue())
}

func (foreignService) Snapshot() (func(io.Writer) error, error) {
	return func(io.Writer) error { return nil }, nil
}

func (foreignService) Restore(io.Reader) error { return nil }

func (s foreignService) register(to grpc.ServiceRegistrar) replica.Snapshotter {
	testpb.RegisterTestServiceServer(to, s)
	return s
}

// foreignOptions declares the streams of foreignService and adds opts.
func foreignOptions(opts ...replica.Option) understudytest.Option {
	return understudytest.ReplicaOptions(append(opts, replica.WithReadOnly(foreignList,
		testpb.TestService_PingStream_FullMethodName, testpb.TestService_PingClientStream_FullMethodName))...)
}

// Each call is the first of its connection, so it starts before the options have arrived.
func TestClientsLearnMethodOptions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var finished atomic.Int32
		s := foreignService{handle: func(context.Context, string) error { return nil }}
		c := newReflected(t, 2, s.register,
			foreignOptions(replica.WithReadOnly(foreignPing), replica.WithOneWay(foreignEmpty)))
		if _, err := testpb.NewTestServiceClient(c.Dial("a")).Ping(t.Context(), new(testpb.PingRequest)); err != nil {
			t.Fatal(err)
		}
		stream, err := testpb.NewTestServiceClient(c.Dial("b")).PingList(t.Context(), new(testpb.PingListRequest))
		if err == nil {
			_, err = stream.Recv()
		}
		if !errors.Is(err, io.EOF) {
			t.Errorf("read-only stream: %v", err)
		}

		conn := c.Dial("c")
		client := testpb.NewTestServiceClient(conn)
		onFinish := grpc.OnFinish(func(error) { finished.Add(1) })
		for range 2 {
			if _, err := client.PingEmpty(t.Context(), new(testpb.PingEmptyRequest), onFinish); err != nil {
				t.Errorf("one-way call waited for its result: %v", err)
			}
		}
		if err := transport.Flush(t.Context(), conn); status.Code(err) != codes.NotFound || finished.Load() != 2 {
			t.Errorf("Flush() = %v after %d results, want NotFound after 2", err, finished.Load())
		}

		time.Sleep(time.Second) // reads may be ordered until the client has connected to the backup
		before := c.Replica(0).Status().Ordered
		_, err = client.Ping(t.Context(), new(testpb.PingRequest))
		if logged := c.Replica(0).Status().Ordered - before; err != nil || logged > 0 {
			t.Errorf("read-only call: error %v, %d log entries; want neither", err, logged)
		}
	})
}

// refusedStart starts replica i and returns the error of its Serve.
func refusedStart(c *understudytest.Cluster, i int) error {
	c.Start(i)
	return c.AwaitExit(i)
}

func checkMethodMismatch(t *testing.T, err error, method string) {
	t.Helper()
	if m := new(replica.IncompatibleError); !errors.As(err, &m) || m.Field != method ||
		!strings.Contains(err.Error(), method) {
		t.Errorf("Serve() = %v, want an IncompatibleError for %s", err, method)
	}
}

func TestJoinerWithOtherMethodOptionsIsRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var opts []replica.Option
		c := newReflected(t, 1, foreignService{}.register, foreignTables, foreignOptions(),
			understudytest.EachReplica(func(string) []replica.Option { return opts }))
		for _, o := range []replica.Option{replica.WithReadOnly(foreignEmpty), replica.WithOneWay(foreignEmpty)} {
			opts = []replica.Option{o}
			checkMethodMismatch(t, refusedStart(c, c.AddReplica()), foreignEmpty)
		}
		opts = []replica.Option{replica.WithPrimaryOnly(foreignPing)}
		checkMethodMismatch(t, refusedStart(c, c.AddReplica()), foreignPing)
		opts = []replica.Option{replica.WithReadOnly("/no.Such/Method")}
		if err := refusedStart(c, c.AddReplica()); err == nil || !strings.Contains(err.Error(), "/no.Such/Method") {
			t.Errorf("Serve() = %v, want an error that names the unknown method", err)
		}
		opts = nil
		c.Start(c.AddReplica())
		c.AwaitInSync(2)
	})
}

func TestBackupsMustAgreeOnMethodThatPrimaryLacks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		desc := testpb.TestService_ServiceDesc
		opts := []replica.Option(nil)
		desc.Methods = nil
		c := newReflected(t, 1, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			s.RegisterService(&desc, foreignService{})
			return foreignService{}
		}, foreignOptions(), understudytest.EachReplica(func(string) []replica.Option { return opts }))
		desc = testpb.TestService_ServiceDesc
		c.Start(c.AddReplica())
		c.AwaitInSync(2)
		opts = append(opts, replica.WithReadOnly(foreignPing))
		checkMethodMismatch(t, refusedStart(c, c.AddReplica()), foreignPing)
	})
}

func TestJournalIsNotReplayedWithOtherMethodOptions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		old := []replica.Option{replica.WithKey(foreignPing, "value")}
		opts := old
		changed := []replica.Option{replica.WithPrimaryOnly(foreignPing)}
		s := foreignService{handle: func(context.Context, string) error { return nil }}
		c := understudytest.New(t, 1, s.register, foreignTables, foreignOptions(),
			understudytest.Journals(journal.Sync), understudytest.Level(understudy.Stable),
			understudytest.EachReplica(func(string) []replica.Option { return opts }))
		ping := func() {
			t.Helper()
			c.Primary()
			conn := c.Dial("client")
			defer conn.Close()
			_, err := testpb.NewTestServiceClient(conn).Ping(t.Context(), &testpb.PingRequest{Value: "a"})
			if err != nil {
				t.Fatal(err)
			}
		}
		for range 2 { // the second time, the checkpoint has other options than the entries after it
			ping()
			c.Kill(0)
			opts = changed
			checkMethodMismatch(t, refusedStart(c, 0), foreignPing)
			opts = old
			c.Start(0)
			ping()
			if err := errors.Join(c.Replica(0).Stop(t.Context()), c.AwaitExit(0)); err != nil {
				t.Fatal(err)
			}
			opts, old, changed = changed, changed, old
			c.Start(0)
		}
		ping()
	})
}
