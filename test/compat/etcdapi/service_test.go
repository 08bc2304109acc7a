package etcdapi

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestWatchAnswersRequestsAndCommitsWithoutPolling(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		_, c := startGroup(t)
		start := time.Now()

		stream := c.openWatch()
		c.addWatcher(stream, "a", 0)
		c.put("a", "", noLease)
		c.expectEvents(stream, "PUT a 2")

		c.addWatcher(stream, "b", 0)
		c.put("unwatched", "", noLease)
		progress := &pb.WatchRequest_ProgressRequest{ProgressRequest: new(pb.WatchProgressRequest)}
		check(t, stream.Send(&pb.WatchRequest{RequestUnion: progress}))
		if resp := c.receive(stream); resp.WatchId != noWatchID || resp.Header.Revision != 3 {
			t.Errorf("got %v, want the progress of the stream at revision 3", resp)
		}

		check(t, stream.CloseSend())
		c.put("b", strings.Repeat("x", 2<<20), noLease)
		c.expectEvents(stream, "PUT b 4")

		if elapsed := time.Since(start); elapsed >= notifyInterval {
			t.Errorf("the stream took %v, so it has waited for its timeout", elapsed)
		}
	})
}

func TestWatchIsReopenedAtItsRevisionAfterAFailover(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		group, c := startGroup(t)
		stream := c.openWatch()
		c.addWatcher(stream, "a", 0)
		c.put("a", "", noLease)
		c.expectEvents(stream, "PUT a 2")

		// etcd's client reopens a watch only after Unavailable or Internal.
		group.Kill(group.Primary())
		if _, err := stream.Recv(); status.Code(err) != codes.Unavailable {
			t.Fatalf("the stream ended with %v, want Unavailable", err)
		}

		// The first write fills a step, which thus has no event.
		c.put("unwatched", strings.Repeat("x", maxStepBytes), noLease)
		c.put("a", "", noLease)
		stream = c.openWatch()
		c.addWatcher(stream, "a", 3)
		c.expectEvents(stream, "PUT a 4")
	})
}

func TestKeepAliveContinuesThroughAFailover(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		group, c := startGroup(t)
		lease, err := c.LeaseGrant(c.ctx, &pb.LeaseGrantRequest{TTL: minTTLSeconds})
		check(t, err)
		c.put("a", "", lease.ID)
		c.put("b", "", lease.ID)
		c.put("b", "", noLease)

		renewals, err := c.LeaseKeepAlive(c.ctx)
		check(t, err)
		for i := range 12 {
			check(t, renewals.Send(&pb.LeaseKeepAliveRequest{ID: lease.ID}))
			if i == 2 {
				// The restarted replica has to resume the handler from a checkpoint.
				primary := group.Primary()
				group.Kill(primary)
				group.Start(primary)
			}

			resp, err := renewals.Recv()
			check(t, err)
			if resp.TTL != lease.TTL {
				t.Fatalf("renewal %d returned the TTL %d, want %d", i, resp.TTL, lease.TTL)
			}
			time.Sleep(500 * time.Millisecond)
		}

		stream := c.openWatch()
		c.addWatcher(stream, "b", 0)
		c.addWatcher(stream, "a", 0)
		c.expectEvents(stream, "DELETE a 5")
		c.put("b", "", noLease)
		c.expectEvents(stream, "PUT b 6")

		group.AwaitInSync(3)
		check(t, group.Compare())
	})
}

func TestCompactionKeepsOnlyReadableVersions(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		u := understudytest.NewUnit(t, Register, understudytest.Tables(Tables...),
			understudytest.ReplicaOptions(Options...))
		ctx := u.Context()
		c := newClient(t, u.Dial("client"))

		for _, key := range []string{"deleted", "kept"} {
			c.put(key, "", noLease)
			c.delete(key)
		}
		for range pruneBatch + 1 {
			c.put("kept", "", noLease)
		}
		c.put("deleted-last", "", noLease)
		revision := c.delete("deleted-last")

		_, err := c.Compact(c.ctx, &pb.CompactionRequest{Revision: revision})
		check(t, err)
		check(t, u.Advance(time.Second))

		var rows []string
		for _, version := range versionsByKey.Scan(ctx, "") {
			rows = append(rows, "version "+string(version.Key))
		}
		for _, head := range headsByKey.Scan(ctx, "") {
			rows = append(rows, "head "+string(head.Key))
		}
		want := []string{"version deleted-last", "version kept", "head deleted-last", "head kept"}
		if !slices.Equal(rows, want) {
			t.Errorf("the rows are %q, want %q", rows, want)
		}

		stream := c.openWatch()
		c.addWatcher(stream, "deleted-last", revision)
		c.expectEvents(stream, fmt.Sprint("DELETE deleted-last ", revision))
		c.addWatcher(stream, "kept", revision-1)
		if resp := c.receive(stream); !resp.Canceled || resp.CompactRevision != revision {
			t.Errorf("got %v, want a cancellation with the compacted revision %d", resp, revision)
		}
	})
}

func TestFullGroupCanDeleteAndCompact(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		_, c := startGroup(t, replica.WithStateQuota(1<<20))
		value := strings.Repeat("x", 32<<10)
		var err error
		for err == nil {
			_, err = c.Put(c.ctx, &pb.PutRequest{Key: []byte("a"), Value: []byte(value)})
		}
		if status.Code(err) != codes.ResourceExhausted {
			t.Fatalf("a put failed with %v, want ResourceExhausted", err)
		}

		_, err = c.Compact(c.ctx, &pb.CompactionRequest{Revision: c.delete("a")})
		check(t, err)
		time.Sleep(time.Second)
		c.put("a", value, noLease)
	})
}

// startGroup starts three replicas, and connects a stock client to a backup.
func startGroup(t *testing.T, opts ...replica.Option) (*understudytest.Cluster, *client) {
	anonymous := func(context.Context) string { return "" }
	opts = append(opts, replica.WithStockClients(), replica.WithPrincipal(anonymous))
	group := understudytest.New(t, 3, Register,
		understudytest.Tables(Tables...), understudytest.ReplicaOptions(append(opts, Options...)...))

	backup := (group.Primary() + 1) % 3
	return group, newClient(t, group.DialStock("client", []int{backup}))
}

// A client's own methods fail the test on an error.
type client struct {
	pb.KVClient
	pb.LeaseClient
	pb.WatchClient
	t   *testing.T
	ctx context.Context
}

func newClient(t *testing.T, conn grpc.ClientConnInterface) *client {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	return &client{pb.NewKVClient(conn), pb.NewLeaseClient(conn), pb.NewWatchClient(conn), t, ctx}
}

func (c *client) put(key, value string, lease int64) {
	c.t.Helper()
	_, err := c.Put(c.ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(value), Lease: lease})
	check(c.t, err)
}

func (c *client) delete(key string) (revision int64) {
	c.t.Helper()
	resp, err := c.DeleteRange(c.ctx, &pb.DeleteRangeRequest{Key: []byte(key)})
	check(c.t, err)
	return resp.Header.Revision
}

func (c *client) openWatch() pb.Watch_WatchClient {
	c.t.Helper()
	stream, err := c.Watch(c.ctx)
	check(c.t, err)
	return stream
}

func (c *client) receive(stream pb.Watch_WatchClient) *pb.WatchResponse {
	c.t.Helper()
	resp, err := stream.Recv()
	check(c.t, err)
	return resp
}

func (c *client) addWatcher(stream pb.Watch_WatchClient, key string, start int64) {
	c.t.Helper()
	req := &pb.WatchCreateRequest{Key: []byte(key), StartRevision: start}
	check(c.t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: req}}))
	if resp := c.receive(stream); !resp.Created || resp.Canceled {
		c.t.Fatalf("got %v, want a new watcher", resp)
	}
}

// expectEvents checks the next response. An event has the form "TYPE key revision".
func (c *client) expectEvents(stream pb.Watch_WatchClient, want ...string) {
	c.t.Helper()
	var got []string
	for _, event := range c.receive(stream).Events {
		got = append(got, fmt.Sprintf("%v %s %d", event.Type, event.Kv.Key, event.Kv.ModRevision))
	}
	if !slices.Equal(got, want) {
		c.t.Fatalf("got the events %q, want %q", got, want)
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
