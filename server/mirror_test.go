package server_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"os"
	"regexp"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/journal/archive/mirror"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/server/client"
)

// totalSink keeps the value of the last row that has changed.
type totalSink struct {
	mu       sync.Mutex
	position mirror.Position
	total    wrapperspb.Int64Value
}

func (s *totalSink) open(_, _, _ string) (mirror.Sink, error) { return s, nil }

func (s *totalSink) Position(context.Context) (mirror.Position, error) { return s.position, nil }

func (s *totalSink) Commit(_ context.Context, b mirror.Batch) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for c := range b.Changes {
		if err := proto.Unmarshal(c.After, &s.total); err != nil {
			return err
		}
	}
	s.position = b.To
	return nil
}

func TestMirrorNeedsOnlyTheArchive(t *testing.T) {
	t.Parallel()
	d := newDeployment(t)
	c := d.config("a")
	c.Archive = t.TempDir()
	c.Monitoring = freeAddr(t)
	withArchive := server.WithArchive(archive.OpenDir, archive.WithInterval(50*time.Millisecond))
	d.create(c.Service)
	sink := new(totalSink)
	d.start(c, withArchive, server.WithMirror(sink.open))
	conn, err := c.Dial(c.Service)
	check(t, err)
	defer conn.Close()
	total, err := add(t.Context(), conn, 5)
	check(t, err)

	m := server.Config{Service: c.Service, Archive: c.Archive, Mirror: "memory", Monitoring: freeAddr(t),
		MirrorInterval: 50 * time.Millisecond}
	d.start(m, withArchive, server.WithMirror(sink.open))
	poll(t, func() error {
		sink.mu.Lock()
		defer sink.mu.Unlock()
		if sink.total.Value != total {
			return fmt.Errorf("the sink has the total %d, want %d", sink.total.Value, total)
		}
		return nil
	})

	// The alert compares these two metrics, so they must be exactly equal once the group is idle.
	poll(t, func() error {
		sink.mu.Lock()
		sample := fmt.Sprintf("{understudy_group=%q} %g\n", c.Service, float64(sink.position.UnixMicro)/1e6)
		sink.mu.Unlock()
		return errors.Join(
			get(c.Monitoring, "/metrics", 200, "understudy_replica_mirror_target_timestamp_seconds"+sample),
			get(m.Monitoring, "/metrics", 200, "understudy_mirror_position_timestamp_seconds"+sample))
	})

	alerts, err := os.ReadFile("../docs/monitoring/alerts.yaml")
	check(t, err)
	names := regexp.MustCompile(`understudy_mirror_\w+`).FindAllString(string(alerts), -1)
	if len(names) == 0 {
		t.Error("no alert names a metric of a mirror")
	}
	for _, name := range names {
		check(t, get(m.Monitoring, "/metrics", 200, name+`{understudy_group="`+c.Service+`"}`))
	}
}

// A stalledLog accepts no record until the test ends.
type stalledLog struct {
	onWrite func()
	ended   <-chan struct{}
}

func (l stalledLog) Write(p []byte) (int, error) {
	l.onWrite()
	<-l.ended
	return len(p), nil
}

// The test replaces the default logger, so it must not run in parallel with others.
func TestMirrorStopsAlthoughItsLogIsStalled(t *testing.T) {
	ctx, stop := context.WithCancel(t.Context())
	defer stop()

	// The first record says that the archive is empty, and stands for the time of a SIGTERM.
	defer log.SetOutput(log.Writer())
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(stalledLog{stop, t.Context().Done()}, nil)))

	c := server.Config{Service: "counter", Archive: t.TempDir(), Mirror: "memory", Monitoring: freeAddr(t)}
	kind := replica.Tables(understudy.NewTable[*wrapperspb.Int64Value]("users"))
	stopped := make(chan error, 1)
	go func() {
		stopped <- server.Run(ctx, c, kind, register, server.WithArchive(archive.OpenDir),
			server.WithMirror(new(totalSink).open))
	}()

	select {
	case err := <-stopped:
		check(t, err)
	case <-time.After(30 * time.Second):
		t.Error("the mirror has not stopped")
	}
}

func TestMirrorReportsEveryProblem(t *testing.T) {
	t.Parallel()
	c := server.Config{Config: client.Config{Etcd: "127.0.0.1:1"}, Service: "counter", Mirror: "postgres://",
		Journal: t.TempDir(), MirrorAccept: "yes", ArchiveIdentity: "absent"}
	err := server.Run(t.Context(), c, replica.Stateless(), register)
	wantMentions(t, fmt.Sprint(err), "no tables", "set -archive", "-journal", "-etcd", "-mirror-accept",
		"-archive-identity", "WithMirror")

	c.Mirror = ""
	err = server.Run(t.Context(), c, replica.Stateless(), register)
	wantMentions(t, fmt.Sprint(err), "no effect without -mirror")
}

func TestMirrorRefusesAnUnknownExcludedTable(t *testing.T) {
	t.Parallel()
	kind := replica.Tables(understudy.NewTable[*wrapperspb.Int64Value]("users"))
	for _, c := range []server.Config{{MirrorExclude: "users, user"}, {MirrorExcludeHistory: "user"}} {
		c.Service = "counter"
		c.Mirror = "postgres://"
		wantMentions(t, fmt.Sprint(server.Run(t.Context(), c, kind, register)), `exclude "user"`, "it has users")
	}
}
