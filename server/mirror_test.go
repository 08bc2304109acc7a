package server_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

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
	withArchive := server.WithArchive(archive.OpenDir, archive.WithInterval(50*time.Millisecond))
	d.create(c.Service)
	d.start(c, withArchive)
	conn, err := c.Dial(c.Service)
	check(t, err)
	defer conn.Close()
	total, err := add(t.Context(), conn, 5)
	check(t, err)

	sink := new(totalSink)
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

	for _, page := range []string{"reference/metrics.md", "monitoring/alerts.yaml"} {
		text, err := os.ReadFile(filepath.Join("../docs", page))
		check(t, err)
		names := regexp.MustCompile(`understudy_mirror_\w+`).FindAllString(string(text), -1)
		if len(names) == 0 {
			t.Errorf("%s names no metric of a mirror", page)
		}
		for _, name := range names {
			check(t, get(m.Monitoring, "/metrics", 200, name+`{understudy_group="`+c.Service+`"}`))
		}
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
