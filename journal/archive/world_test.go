package archive

import (
	"bytes"
	"context"
	"errors"
	"io"
	"io/fs"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

var errUnavailable = errors.New("the bucket is unavailable")

// fault runs before each request, and again with op "stored" after a put. It may block.
type fault func(ctx context.Context, op, name string) error

// bucket is a Store in memory, which lists in random order.
type bucket struct {
	objects  sync.Map
	fault    atomic.Pointer[fault]
	requests atomic.Int64
}

func (b *bucket) inject(f fault) { b.fault.Store(&f) }

func (b *bucket) request(ctx context.Context, op, name string) error {
	b.requests.Add(1)
	if f := b.fault.Load(); f != nil && *f != nil {
		return (*f)(ctx, op, name)
	}
	return ctx.Err()
}

func hang(ctx context.Context, _, _ string) error {
	<-ctx.Done()
	return ctx.Err()
}

func refuse(context.Context, string, string) error { return errUnavailable }

func refuseBases(_ context.Context, op, name string) error {
	if op == "put" && strings.Contains(name, baseDir) {
		return errUnavailable
	}
	return nil
}

// flaky fails a fifth of the puts, half of them after storing the object.
func flaky(_ context.Context, op, _ string) error {
	if op != "list" && rand.N(10) == 0 {
		return errUnavailable
	}
	return nil
}

func (b *bucket) Put(ctx context.Context, name string, r io.Reader, _ int64) error {
	if err := b.request(ctx, "put", name); err != nil {
		return err
	}
	data, err := io.ReadAll(r)
	if err != nil {
		return err
	}
	if _, existed := b.objects.Swap(name, data); existed {
		panic("replaced " + name)
	}
	return b.request(ctx, "stored", name)
}

func (b *bucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	data, ok := b.objects.Load(name)
	if !ok {
		return nil, fs.ErrNotExist
	}
	return io.NopCloser(bytes.NewReader(data.([]byte))), b.request(ctx, "get", name)
}

func (b *bucket) List(ctx context.Context, dir string) ([]string, error) {
	children := map[string]bool{}
	for name := range b.objects.Range {
		if rest, ok := strings.CutPrefix(name.(string), dir); ok {
			children[strings.SplitAfter(rest, "/")[0]] = true
		}
	}
	return slices.Collect(maps.Keys(children)), b.request(ctx, "list", dir)
}

func (b *bucket) Delete(ctx context.Context, name string) error {
	err := b.request(ctx, "delete", name)
	if err == nil {
		b.objects.Delete(name)
	}
	return err
}

// deleteAll deletes the objects whose names contain part.
func (b *bucket) deleteAll(part string) {
	for name := range b.objects.Range {
		if strings.Contains(name.(string), part) {
			b.objects.Delete(name)
		}
	}
}

// flip inverts a bit in the middle of an object.
func (b *bucket) flip(name string) {
	stored, _ := b.objects.Load(name)
	data := bytes.Clone(stored.([]byte))
	data[len(data)/2] ^= 1
	b.objects.Store(name, data)
}

const pingMethod = "/testing.testpb.v1.TestService/Ping"

var counts = understudy.NewTable[*wrapperspb.Int32Value]("counts")

// counter adds its step for each Ping, and returns the sum. It ignores the value "get".
type counter struct {
	testpb.UnimplementedTestServiceServer
	step int32
}

func (c counter) Ping(ctx context.Context, req *testpb.PingRequest) (*testpb.PingResponse, error) {
	n, _ := counts.Get(ctx, "n")
	if req.GetValue() != "get" {
		n.Value += c.step
		counts.Put(ctx, "n", n)
	}
	return &testpb.PingResponse{Counter: n.Value}, nil
}

func (counter) PingStream(stream testpb.TestService_PingStreamServer) error {
	_, err := stream.Recv()
	return err
}

// release returns a counter that adds 1, or 10 in the version "tens".
func release(version string) understudytest.Release {
	step := int32(1)
	if version == "tens" {
		step = 10
	}

	desc := &testpb.TestService_ServiceDesc
	r := understudytest.Release{Version: version, Tables: []understudy.Declaration{counts},
		Register: func(s grpc.ServiceRegistrar) { s.RegisterService(desc, counter{step: step}) }}
	for _, stream := range desc.Streams {
		r.Options = append(r.Options, replica.WithOrdered("/"+desc.ServiceName+"/"+stream.StreamName))
	}
	return r
}

// world is a group with an archive, in fake time.
type world struct {
	*understudytest.Cluster
	t        *testing.T
	bucket   *bucket
	reader   *Reader
	client   testpb.TestServiceClient
	disks    []*fakedisk.Disk
	journals []*Journal
	options  []Option // of the replicas that start from now on
	count    int32    // the last reply
}

func newWorld(t *testing.T, replicas int, opts ...Option) *world {
	return newWorldWith(t, new(bucket), replicas, opts...)
}

func newWorldWith(t *testing.T, b *bucket, replicas int, opts ...Option) *world {
	w := newEmptyWorld(t, b, replicas, opts)
	for i := range replicas {
		w.disks = append(w.disks, fakedisk.NewUnlimited(journal.Sync, 200*time.Microsecond))
		w.Start(w.AddReplica())
		w.AwaitInSync(i + 1)
	}
	w.client = testpb.NewTestServiceClient(w.Dial("client"))
	return w
}

// copyVolumes copies the disk and the record of a group with one replica. The result starts the
// copy on a network of its own, with the same bucket.
func (w *world) copyVolumes() (start func() *world) {
	clone := newEmptyWorld(w.t, w.bucket, 1, w.options)
	clone.disks = append(clone.disks, w.disks[0].Snapshot())
	clone.Store().Restore(w.Store().Backup())

	return func() *world {
		clone.Start(clone.AddReplica())
		check(w.t, clone.Replica(0).Ready(w.t.Context()))
		clone.AwaitInSync(1)
		clone.client = testpb.NewTestServiceClient(clone.Dial("client"))
		return clone
	}
}

func newEmptyWorld(t *testing.T, b *bucket, replicas int, opts []Option) *world {
	w := &world{t: t, bucket: b, journals: make([]*Journal, replicas), options: opts}
	w.reader = &Reader{Store: w.bucket}
	t.Cleanup(func() {
		for _, d := range w.disks {
			d.Crash()
		}
	})

	w.Cluster = release("1").Start(t, 0, understudytest.EachReplica(func(host string) []replica.Option {
		i := int(host[len(host)-1] - '0')
		j, err := Wrap(w.disks[i].Open(), w.bucket, w.options...)
		check(t, err)
		w.journals[i] = j
		return []replica.Option{replica.WithJournal(j), replica.WithMinInSync(min(replicas, 2))}
	}))
	return w
}

// add makes n calls, each followed by a pause. A request holds the count that precedes it.
func (w *world) add(n int, pause time.Duration) {
	w.t.Helper()
	for range n {
		resp, err := w.client.Ping(w.t.Context(), &testpb.PingRequest{Value: "confidential", SleepTimeMs: w.count})
		check(w.t, err)
		w.count = resp.GetCounter()
		time.Sleep(pause)
	}
}

func (w *world) kill(i int) {
	w.Crash(i)
	w.disks[i].Crash()
	w.Kill(i)
}

func (w *world) stop(i int) {
	w.Stop(i)
	check(w.t, w.journals[i].Close())
}

func (w *world) status() journal.ArchiveStatus { return w.journals[w.Primary()].ArchiveStatus() }

// timelines expects n timelines.
func (w *world) timelines(n int) []Timeline {
	w.t.Helper()
	all, err := w.reader.Timelines(w.t.Context(), w.Group())
	check(w.t, err)
	if len(all) != n {
		w.t.Fatalf("got the timelines %+v, want %d", all, n)
	}
	return all
}

// verify expects no problem, and the given number of ranges.
func (w *world) verify(timeline Timeline, ranges int) Report {
	w.t.Helper()
	report, err := w.reader.Verify(w.t.Context(), timeline)
	check(w.t, err)
	if len(report.Problems) > 0 || len(report.Ranges) != ranges || report.Ranges[ranges-1].Last != timeline.Last {
		w.t.Fatalf("got %+v, want no problem and %d ranges up to %v", report, ranges, timeline.Last)
	}
	return report
}

// calls returns the calls of add, by the count that precedes them.
func (w *world) calls(timeline Timeline) map[int32]Entry {
	w.t.Helper()
	all := map[int32]Entry{}
	for e, err := range w.reader.Entries(w.t.Context(), timeline, time.Time{}, time.Time{}) {
		check(w.t, err)
		if e.Method == pingMethod {
			req := new(testpb.PingRequest)
			check(w.t, proto.Unmarshal(e.Message, req))
			all[req.GetSleepTimeMs()] = e
		}
	}
	return all
}

// restore restores a point into a new group, with the release that the export names.
func (w *world) restore(timeline Timeline, p Point, want int32) Exported {
	w.t.Helper()
	var file bytes.Buffer
	exported, err := w.reader.Export(w.t.Context(), &file, timeline, ExportOptions{To: p})
	check(w.t, err)
	if len(exported.OtherVersions) > 0 {
		w.t.Fatalf("%+v needs several releases: %+v", p, exported)
	}

	c := release(exported.Release.Version).Start(w.t, 0, understudytest.ReplicaOptions(replica.WithMinInSync(1)))
	check(w.t, c.RestoreSnapshot(c.AddReplica(), file.Bytes())())
	defer c.Kill(0)
	conn := c.Dial("client")
	defer conn.Close()

	resp, err := testpb.NewTestServiceClient(conn).Ping(w.t.Context(), &testpb.PingRequest{Value: "get"})
	check(w.t, err)
	if resp.GetCounter() != want {
		w.t.Fatalf("%+v restores the count %d, want %d; %+v", p, resp.GetCounter(), want, exported)
	}
	return exported
}

// refuseExport expects an export to fail with want, and returns the text of the error.
func (w *world) refuseExport(timeline Timeline, p Point, want error) string {
	w.t.Helper()
	_, err := w.reader.Export(w.t.Context(), io.Discard, timeline, ExportOptions{To: p})
	if !errors.Is(err, want) {
		w.t.Fatalf("export of %+v: got %v, want %v", p, err, want)
	}
	return err.Error()
}

// objects returns the bases and the chain of a timeline.
func (w *world) objects(timeline Timeline) ([]base, []segment) {
	d := w.reader.newDownload(timeline)
	bases, err := d.bases(w.t.Context())
	check(w.t, err)
	segments, err := d.segmentsSince(w.t.Context(), 0)
	check(w.t, err)
	return bases, chain(segments)
}
