package formats

import (
	"context"
	"io"
	"log/slog"
	"os"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/internal/testutil/hang"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestMain(m *testing.M) { os.Exit(hang.Run(m)) }

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func invoke(ctx context.Context, conn *grpc.ClientConn, method, request string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	reply := new(text)
	err := conn.Invoke(ctx, method, wrapperspb.String(request), reply)
	return reply.Value, err
}

func wantReply(ctx context.Context, t *testing.T, conn *grpc.ClientConn, method, request, want string) {
	t.Helper()
	if got, err := invoke(ctx, conn, method, request); err != nil || got != want {
		t.Errorf("%s(%q) = %q, %v; want %q", method, request, got, err, want)
	}
}

// logWarnings makes a cluster write its warnings to the test's output.
func logWarnings(t *testing.T) understudytest.Option {
	return understudytest.Logger(slog.New(slog.NewTextHandler(t.Output(), &slog.HandlerOptions{Level: slog.LevelWarn})))
}

// savedJournal is a copy of a journal's contents.
type savedJournal struct {
	owner        journal.Owner
	incarnations []uint64
	checkpoint   []byte
	records      [][]byte
}

func saveJournal(t *testing.T, c journal.Contents) savedJournal {
	t.Helper()
	check(t, c.Corrupt)
	s := savedJournal{owner: c.Owner, incarnations: c.Incarnations}
	file, err := c.Checkpoint()
	check(t, err)
	defer file.Close()
	s.checkpoint, err = io.ReadAll(io.NewSectionReader(file, 0, file.Size()))
	check(t, err)
	for record, err := range c.Records {
		check(t, err)
		s.records = append(s.records, record)
	}
	return s
}

// writeTo replaces the contents of j with s, and closes j.
func (s savedJournal) writeTo(t *testing.T, j journal.Journal) {
	t.Helper()
	w, err := j.NewCheckpoint()
	check(t, err)
	_, err = w.Write(s.checkpoint)
	check(t, err)
	check(t, j.Reset(s.owner, s.incarnations[0], w))
	check(t, w.Close())
	for _, record := range s.records {
		j.Append(record)
	}
	for _, incarnation := range s.incarnations {
		check(t, j.AddIncarnation(incarnation))
	}
	check(t, j.Close())
}

// disks holds the disks of a cluster, by host.
type disks map[string]*fakedisk.Disk

// newDisks returns disks that close their journals at the end of the test.
func newDisks(t *testing.T) disks {
	d := disks{}
	t.Cleanup(func() {
		for _, disk := range d {
			disk.Crash()
		}
	})
	return d
}

func (d disks) open(host string) journal.Journal {
	if d[host] == nil {
		d[host] = fakedisk.NewUnlimited(journal.Sync, time.Microsecond)
	}
	return d[host].Open()
}

// option gives each replica its disk.
func (d disks) option() understudytest.Option {
	return understudytest.EachReplica(func(host string) []replica.Option {
		return []replica.Option{replica.WithJournal(d.open(host))}
	})
}

// save returns the journal of a replica that is not running.
func (d disks) save(t *testing.T, host string) savedJournal {
	t.Helper()
	contents, err := d.open(host).Load()
	check(t, err)
	return saveJournal(t, contents)
}
