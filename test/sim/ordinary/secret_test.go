package ordinary

import (
	"context"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/journal/archive/mirror"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/archived"
	"github.com/understudy-rpc/understudy/understudytest"
)

// A textSink is a mirror.Sink that keeps a description of all changes. Only the mirror's goroutine
// uses it.
type textSink struct {
	position mirror.Position
	changes  strings.Builder
}

func (s *textSink) Position(context.Context) (mirror.Position, error) { return s.position, nil }

func (s *textSink) Commit(_ context.Context, b mirror.Batch) error {
	for change := range b.Changes {
		fmt.Fprintf(&s.changes, "%+v %s %s\n", change, change.Before, change.After)
	}
	s.position = b.To
	return nil
}

// readAll returns the contents of all files below dir.
func (g *group) readAll(dir string) string {
	var all strings.Builder
	g.must(filepath.WalkDir(dir, func(file string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		content, err := os.ReadFile(file)
		all.Write(content)
		return err
	}))
	return all.String()
}

func TestMaskedTextIsNeitherSentNorStored(t *testing.T) {
	failures := []error{
		errBug, errBusy, errNoFunds,
		status.Error(codes.Internal, secret),
		status.Error(codes.NotFound, secret),
		status.Error(codes.Unavailable, secret),
		understudy.RetryOnChange(errNoFunds, time.Second),
	}
	run := func(_ context.Context, _ string, request *text) (*text, error) { return request, nil }
	done := func(context.Context, understudy.Path, *text, *text) error { return errBug }

	forEach(t, ways, func(t *testing.T, w way) {
		journals := t.TempDir()
		bucket := t.TempDir()
		store, err := archive.OpenDir(bucket)
		if err != nil {
			t.Fatal(err)
		}
		b := build{remind: fail(errBug), declared: []understudy.Declaration{payout.Handle(run, done)}}
		g := b.start(t, w.option(translate), understudytest.Journals(journal.InMemory),
			archived.Journals(t, journals, store))
		g.conn = w.dial(g)

		ctx, stopMirror := context.WithCancel(t.Context())
		defer stopMirror()
		sink := new(textSink)
		mirrored := make(chan error, 1)
		go func() {
			remind := reminder.Handle(func(context.Context, understudy.Path) error { return errBug })
			register := func(r grpc.ServiceRegistrar) { r.RegisterService(&serviceDesc, new(service)) }
			mirrored <- mirror.Run(ctx, store, sink, g.Group(), replica.Tables(rows, b.declared[0], remind), register,
				mirror.WithReplicaOptions(replica.WithOrdinaryHandlers()))
		}()
		time.Sleep(5 * time.Second)

		// Each call is repeated, so that it also receives what its key has stored.
		var replies []string
		for i, err := range failures {
			for _, method := range []string{write, read, post} {
				req := request("ann", fail(err))
				key := fmt.Sprint(method, i)
				replies = append(replies, g.send(method, req, key), g.send(method, req, key))
			}
		}

		// Timers and done have no server interceptors, so the library omits their text itself.
		const control = "an unmasked text"
		g.remindIn("ann", time.Second)
		replies = append(replies, g.write("ann", func(ctx context.Context) (string, error) {
			payout.Start(ctx, "ann/1", new(text))
			return appendTo("ann", control)(ctx)
		}))
		time.Sleep(30 * time.Second)

		if timers := g.status().Timers; timers.Retrying+timers.Dead != 2 {
			t.Errorf("got the timers %+v, want a failed timer and a failed done", timers)
		}
		snapshot := g.snapshot()
		stopMirror()
		g.must(<-mirrored)

		// The control shows that the search would have found the secret.
		for place, content := range map[string]string{
			"the replies": fmt.Sprint(replies), "the journals": g.readAll(journals), "the snapshot": string(snapshot),
			"the archive": g.readAll(bucket), "the mirror": sink.changes.String(),
		} {
			if strings.Contains(content, secret) || !strings.Contains(content, control) {
				t.Errorf("%s: has the secret, or lacks the control", place)
			}
		}
	})
}

// opaqueCredentials are like those of ALTS: an entry replica cannot describe them to the primary.
type opaqueCredentials struct {
	credentials.TransportCredentials
}

func (c opaqueCredentials) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return conn, c, nil
}

func (opaqueCredentials) AuthType() string { return "opaque" }

// The group stores the handler's status then, so each repetition must be masked again.
func TestTextThatAnEntryReplicaMasksReachesNoClient(t *testing.T) {
	forEach(t, ways, func(t *testing.T, w way) {
		creds := grpc.Creds(opaqueCredentials{insecure.NewCredentials()})
		g := build{}.start(t, w.option(translate), understudytest.ServerOptions(creds))
		failures := map[string]*text{
			"status": request("ann", fail(status.Error(codes.NotFound, secret))),
			"plain":  request("ann", fail(errBug)),
		}

		sendAll := func(dial route) {
			g.conn = dial(g)
			for key, req := range failures {
				g.want(key, g.send(write, req, key), masked)
			}
		}
		sendAll(routes["stock at a backup"])
		sendAll(w.dial)
		if strings.Contains(fmt.Sprintf("%+v", g.status()), secret) {
			t.Error("the replica's status has the secret")
		}
		g.failOver()
		sendAll(w.dial)

		snapshot := string(g.snapshot())
		if !strings.Contains(snapshot, secret) || strings.Contains(snapshot, errBug.Error()) {
			t.Error("want the text of the status in a snapshot, and not that of the plain error")
		}
	})
}
