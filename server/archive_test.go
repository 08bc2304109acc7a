package server_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"filippo.io/age"
	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/server/client"
)

// A replica archives a call in a directory. With s3.Open, the location may also be a bucket.
func ExampleWithArchive() {
	dir, err := os.MkdirTemp("", "example")
	if err != nil {
		log.Fatal(err)
	}
	defer os.RemoveAll(dir)

	ctx, stop := context.WithCancel(context.Background())
	store := memory.NewStore()
	c := server.Config{Config: client.Config{Store: store, Insecure: true}, Service: "counter",
		Listen: "127.0.0.1:0", Peers: "127.0.0.1:0", Monitoring: "off",
		Journal: filepath.Join(dir, "journal"), Archive: dir}
	if err := store.Open("counter", election.Config{}).AllowCreate(ctx); err != nil {
		log.Fatal(err)
	}
	started := make(chan *replica.Replica, 1)
	stopped := make(chan error)
	go func() {
		stopped <- runCounter(ctx, c, register, server.WithArchive(archive.OpenDir),
			server.WithStartHook(func(r *replica.Replica, _ *grpc.Server) { started <- r }))
	}()

	conn, err := c.Dial("counter")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(add(ctx, conn, 2))

	r := <-started
	for range time.Tick(10 * time.Millisecond) {
		if s := r.Status(); s.Archive.Bases > 0 && s.Archive.Uploaded >= s.Executed {
			fmt.Println("the call can be restored")
			break
		}
	}

	_ = conn.Close()
	stop()
	fmt.Println(<-stopped)
	// Output:
	// 2 <nil>
	// the call can be restored
	// <nil>
}

func TestReplicaServesWithoutItsArchiveAndCatchesUp(t *testing.T) {
	t.Parallel()
	key, err := age.GenerateHybridIdentity()
	check(t, err)
	d := newDeployment(t)
	c := d.config("a")
	c.Archive = filepath.Join(t.TempDir(), "unmounted")
	c.ArchiveRecipient = key.Recipient().String()
	c.ArchiveRetention = time.Hour

	var r atomic.Pointer[replica.Replica]
	d.create("counter")
	stop := d.start(c, server.WithArchive(archive.OpenDir, archive.WithInterval(50*time.Millisecond)),
		server.WithStartHook(func(started *replica.Replica, _ *grpc.Server) { r.Store(started) }))
	d.awaitReady(c)
	wantTotal(t, d.dialStock(c.Listen, d.ca.Issue(t.TempDir(), "none", "app")), 1)

	const failing = `understudy_replica_archive_failing{understudy_group="counter",understudy_replica_name="a"} `
	poll(t, func() error {
		if s := r.Load().Status().Archive; s.Lag == 0 || !strings.Contains(s.Error, "mount or create it") {
			return fmt.Errorf("status = %+v, want a lag and the remedy", s)
		}
		return get(c.Monitoring, "/metrics", http.StatusOK, failing+"1")
	})

	check(t, os.Mkdir(c.Archive, 0o700))
	poll(t, func() error {
		if s := r.Load().Status().Archive; s.Lag > 0 || s.Bases == 0 || s.Gaps > 0 {
			return fmt.Errorf("status = %+v, want a complete archive", s)
		}
		return get(c.Monitoring, "/metrics", http.StatusOK, failing+"0")
	})
	stop()

	store, err := archive.OpenDir(c.Archive)
	check(t, err)
	reader := archive.Reader{Store: store, Identities: []age.Identity{key}}
	timelines, err := reader.Timelines(t.Context(), "counter")
	if len(timelines) != 1 {
		t.Fatalf("Timelines = %v, %v; want one", timelines, err)
	}
	if report, err := reader.Verify(t.Context(), timelines[0]); len(report.Ranges) != 1 || len(report.Problems) > 0 {
		t.Errorf("Verify = %+v, %v; want one range", report, err)
	}
	reader.Identities = nil
	if _, err := reader.Verify(t.Context(), timelines[0]); !errors.Is(err, archive.ErrEncrypted) {
		t.Errorf("Verify without the key = %v, want ErrEncrypted", err)
	}
}

func TestInvalidArchiveSettingsAreRefused(t *testing.T) {
	t.Parallel()
	key, err := age.GenerateHybridIdentity()
	check(t, err)
	d := newDeployment(t)
	refused := func(remedy string, change func(*server.Config), opts ...server.Option) {
		c := d.config("a")
		c.Archive = t.TempDir()
		c.ArchiveRetention = time.Hour
		change(&c)

		text := fmt.Sprint(runCounter(t.Context(), c, register, opts...))
		isExplained := strings.Contains(text, "invalid configuration") && strings.Contains(text, remedy)
		if !isExplained || strings.Contains(text, key.String()) {
			t.Errorf("Run = %s, want %q and no private key", text, remedy)
		}
	}

	option := server.WithArchive(archive.OpenDir)
	refused("WithArchive(s3.Open)", func(*server.Config) {})
	refused("package archive/s3", func(c *server.Config) { c.Archive = "s3://acme" }, option)
	refused("without -archive", func(c *server.Config) { c.Archive = "" }, option)
	refused("-archive needs a journal", func(c *server.Config) { c.Journal = "" }, option)
	refused("is negative", func(c *server.Config) { c.ArchiveRetention = -1 }, option)
	refused("age-keygen", func(c *server.Config) { c.ArchiveRecipient = key.String() }, option)
	refused("age-keygen", func(c *server.Config) { c.ArchiveRecipient = "," }, option)
}
