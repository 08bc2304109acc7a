package formats

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal/disk"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/understudytest"
)

var writeGolden = flag.Bool("golden", false, "write testdata/protocol<n> for the newest protocol, unless it exists")

// The files of one service, in a directory of its own.
const (
	journalDir   = "journal"     // the data directory of the only replica, after a crash
	recordFile   = "record.json" // the group's record at that moment
	snapshotFile = "snapshot"    // saved just before the crash
)

// The directories and files of one protocol version.
const (
	tablesDir      = "tables"
	snapshotterDir = "snapshotter"
	logReplayDir   = "log-replay"
	wireFile       = "wire.jsonl" // see wireMessage
)

func goldenDir(protocol uint32) string { return fmt.Sprint("testdata/protocol", protocol) }

// The files that this build writes must pass the same checks as the committed ones, so that the
// code which writes them still works when the next protocol needs it.
func TestThisBuildWritesValidGoldenFiles(t *testing.T) {
	dir := t.TempDir()
	writeFiles(t, filepath.Join(dir, tablesDir), runStore)
	for name, kind := range notebookKinds {
		writeFiles(t, filepath.Join(dir, name), func(t *testing.T, d disks) *understudytest.Cluster {
			return runNotebook(t, d, kind)
		})
	}
	check(t, os.WriteFile(filepath.Join(dir, wireFile), recordWire(t), 0o644))
	checkGolden(t, dir)

	// Recording all programs takes too long for every run.
	if *writeGolden {
		writePrograms(t, dir, programs).checkComplete(t)
	} else {
		writePrograms(t, dir, []program{{name: "sample", quota: smallQuota, run: runWaits}})
	}
	if *writeGolden && !t.Failed() {
		check(t, os.MkdirAll("testdata", 0o755))
		if err := os.Mkdir(goldenDir(wire.Protocol), 0o755); err != nil {
			t.Fatalf("%v; the files of a protocol never change, so raise wire.Protocol first", err)
		}
		check(t, os.CopyFS(goldenDir(wire.Protocol), os.DirFS(dir)))
	}
}

// writeFiles calls run, which returns a cluster of one replica, and stores the state of that.
func writeFiles(t *testing.T, dir string, run func(*testing.T, disks) *understudytest.Cluster) {
	check(t, os.Mkdir(dir, 0o755))
	var saved savedJournal
	synctest.Test(t, func(t *testing.T) {
		d := newDisks(t)
		c := run(t, d)
		snapshot, err := c.SaveSnapshot()
		check(t, err)
		check(t, os.WriteFile(filepath.Join(dir, snapshotFile), snapshot, 0o644))
		killWithDisks(c, d, 0)
		saved = d.save(t, "replica0")
		view := c.View()
		stored, err := record.Record{}.Update(view.Revision-1, view)
		check(t, err)
		check(t, os.WriteFile(filepath.Join(dir, recordFile), []byte(stored.Encoded()+"\n"), 0o644))
	})
	if t.Failed() {
		t.FailNow()
	}
	writeDirectory(t, filepath.Join(dir, journalDir), saved)
}

// writeDirectory writes a data directory without its reserved space and the name of this machine.
func writeDirectory(t *testing.T, dir string, saved savedJournal) {
	j, err := disk.Open(dir, disk.Sync)
	check(t, err)
	saved.writeTo(t, j)
	check(t, errors.Join(os.Remove(filepath.Join(dir, "HOLDER")), os.Truncate(filepath.Join(dir, "BALLAST"), 0)))
}

// runStore leaves every kind of command in the log, and every kind of state in the service.
func runStore(t *testing.T, d disks) *understudytest.Cluster {
	ctx := t.Context()
	s := &store{callee: dialCallee(t, 1), holdsPay: true}
	clockStep := time.Duration(0)
	c := s.release().Start(t, 1, d.option(), logWarnings(t), understudytest.WallClocks(func(string) func() time.Time {
		step := clockStep
		return func() time.Time { return time.Now().Add(step) }
	}))

	// The journal's checkpoint gets rows to migrate, and a session that has expired.
	wantReply(ctx, t, c.Dial("lost"), storePrefix+"Fill", "old", "1")
	c.Network().Kill("lost")
	time.Sleep(time.Minute)
	c.Stop(0)

	s.migrates = true
	clockStep = time.Minute
	c.StartRelease(0, s.release())
	c.Primary()
	conn := c.Dial("client")
	wantReply(ctx, t, conn, storePrefix+"Decide", "first", "first")
	wantReply(ctx, t, conn, storePrefix+"Reuse", "deleted", "1")
	time.Sleep(2 * time.Second)
	c.InitShards()
	c.SetMinInSync(1)
	wantReply(withIdempotencyKey(ctx), t, conn, storePrefix+"Fill", "new", "1")
	wantReply(ctx, t, conn, storePrefix+"Decide", "new", "new")
	wantReply(ctx, t, conn, storePrefix+"Reuse", "deleted", "3")

	wantReply(ctx, t, conn, storePrefix+"Post", "dead", "dead")
	time.Sleep(time.Second)
	discardDeadLetters(t, c)
	wantReply(ctx, t, conn, storePrefix+"Post", "pending", "pending")

	// These calls are still open at the end.
	stream, err := conn.NewStream(ctx, &storeDesc.Streams[0], storePrefix+"Watch")
	check(t, err)
	check(t, errors.Join(stream.SendMsg(wrapperspb.String("watched")), stream.CloseSend()))
	for _, method := range []string{"Await", "Pay"} {
		go func() { _, _ = invoke(ctx, conn, storePrefix+method, "open") }() // fails at the end of the test
		time.Sleep(100 * time.Millisecond)
	}
	return c
}

func withIdempotencyKey(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "idempotency-key", "golden")
}

func dialAdmin(t *testing.T, c *understudytest.Cluster) pb.AdminClient {
	r, _ := c.View().Replica(c.View().Primary.Name)
	conn, err := grpc.NewClient("passthrough:///"+r.PeerAddr, grpc.WithContextDialer(c.Network().Dialer("operator")),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	check(t, err)
	t.Cleanup(func() { _ = conn.Close() }) // it has no calls left
	return pb.NewAdminClient(conn)
}

func discardDeadLetters(t *testing.T, c *understudytest.Cluster) {
	letters, err := dialAdmin(t, c).DeadLetters(t.Context(),
		&pb.DeadLettersRequest{Group: c.Group(), Action: pb.DeadLetterAction_DEAD_LETTER_ACTION_DISCARD})
	for err == nil {
		_, err = letters.Recv()
	}
	if !errors.Is(err, io.EOF) {
		t.Fatal(err)
	}
}

// notebookKinds has the options for the kinds of state without tables, by directory.
var notebookKinds = map[string][]understudytest.Option{
	snapshotterDir: nil,
	logReplayDir:   {understudytest.LogReplay(1 << 20)},
}

// runNotebook leaves one note and a timer in the journal's checkpoint, and one note in its log.
func runNotebook(t *testing.T, d disks, kind []understudytest.Option) *understudytest.Cluster {
	c := understudytest.New(t, 1, registerNotebook, append(kind, d.option(), logWarnings(t))...)
	conn := c.Dial("client")
	wantReply(t.Context(), t, conn, notebookAdd, "remind", "remind;")
	c.Stop(0)
	c.Start(0)
	c.Primary()
	wantReply(t.Context(), t, conn, notebookAdd, "logged", "remind;logged;")
	return c
}

// recordWire returns the traffic of a join, some calls and a failover.
func recordWire(t *testing.T) []byte {
	var traffic tap
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		s := &store{callee: dialCallee(t, 0)}
		c := s.release().Start(t, 0, traffic.option(), logWarnings(t))
		traffic.network = c.Network()
		for n := range 3 {
			c.Start(c.AddReplica())
			c.AwaitInSync(n + 1)
		}
		conn := c.Dial("client", grpc.WithContextDialer(traffic.dialer("client")))
		stream, err := conn.NewStream(ctx, &storeDesc.Streams[0], storePrefix+"Watch")
		check(t, err)
		check(t, errors.Join(stream.SendMsg(wrapperspb.String("k")), stream.CloseSend(), stream.RecvMsg(new(text))))
		for i := range 3 {
			wantReply(ctx, t, conn, storePrefix+"Fill", "k", fmt.Sprint(i+1))
		}
		c.Kill(c.Primary())
		wantReply(ctx, t, conn, storePrefix+"Fill", "k", "4")
	})
	var b bytes.Buffer
	traffic.writeTo(t, &b)
	return b.Bytes()
}
