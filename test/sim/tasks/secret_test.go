package tasks

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/journal/archive/mirror"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/archived"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

const (
	token      = "made-up-token"
	webhookURL = "https://hooks.example/services/" + token
)

var errRefused = errors.New("connection refused")

type refusingTransport struct{}

func (refusingTransport) RoundTrip(*http.Request) (*http.Response, error) { return nil, errRefused }

// post returns the error of net/http for a request to url. It opens no connection.
func post(ctx context.Context, url string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, nil)
	if err != nil {
		return err
	}
	resp, err := (&http.Client{Transport: refusingTransport{}}).Do(req)
	if err != nil {
		return err
	}
	return resp.Body.Close()
}

// failures are the ways in which user code reports that a URL has failed.
var failures = map[string]func(context.Context) error{
	"plain":     func(ctx context.Context) error { return post(ctx, webhookURL) },
	"wrapped":   func(ctx context.Context) error { return fmt.Errorf("notify: %w", post(ctx, webhookURL)) },
	"formatted": func(ctx context.Context) error { return fmt.Errorf("notify: %v", post(ctx, webhookURL).Error()) },
	"status":    func(ctx context.Context) error { return status.Error(codes.NotFound, post(ctx, webhookURL).Error()) },
	"malformed": func(ctx context.Context) error { return post(ctx, webhookURL+"\r") },
	"own":       func(context.Context) error { return fmt.Errorf("POST %s: status 500", webhookURL) },
	"panic":     func(ctx context.Context) error { panic(post(ctx, webhookURL)) },
}

// A logbook collects the output of a logger.
type logbook struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *logbook) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

func (l *logbook) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

func (l *logbook) logger() *slog.Logger { return slog.New(slog.NewTextHandler(l, nil)) }

// positionSink is a mirror.Sink that stores no rows. Only the mirror's goroutine uses it.
type positionSink struct{ position mirror.Position }

func (s *positionSink) Position(context.Context) (mirror.Position, error) { return s.position, nil }

func (s *positionSink) Commit(_ context.Context, b mirror.Batch) error {
	s.position = b.To
	return nil
}

// readAll returns the contents of all files below dir.
func readAll(t *testing.T, dir string) string {
	var all bytes.Buffer
	err := filepath.WalkDir(dir, func(file string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		content, err := os.ReadFile(file)
		all.Write(content)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return all.String()
}

// startArchived starts a group with its journals below dir, and an archive in store.
func startArchived(
	t *testing.T, dir string, store archive.Store, declared []understudy.Declaration, opts ...understudytest.Option,
) *group {
	return start(t, declared,
		append(opts, understudytest.Journals(journal.InMemory), archived.Journals(t, dir, store))...)
}

func TestTokenInAFailedURLIsNeitherStoredNorShown(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		ask := func(ctx context.Context, way string) error {
			_, err := understudy.SideEffect(ctx, "quote", func(ctx context.Context) ([]byte, error) {
				return nil, failures[way](ctx)
			})
			return err
		}
		run := func(ctx context.Context, _ string, way *text) (*text, error) { return nil, failures[way.Value](ctx) }
		remind := func(ctx context.Context, key understudy.Path) error {
			if key == "dead" { // a repeated name of a side effect rules out a retry
				return errors.Join(ask(ctx, "plain"), ask(ctx, "wrapped"))
			}
			return ask(ctx, string(key))
		}
		declared := declare(payout.Handle(run, nil), monthly.Handle(remind))

		var replicaLog, mirrorLog logbook
		journals := t.TempDir()
		bucket := t.TempDir()
		store, err := archive.OpenDir(bucket)
		if err != nil {
			t.Fatal(err)
		}
		g := startArchived(t, journals, store, declared, understudytest.Logger(replicaLog.logger()))

		ctx, stopMirror := context.WithCancel(t.Context())
		defer stopMirror()
		mirrored := make(chan error, 1)
		go func() {
			r := g.release(declared...)
			mirrored <- mirror.Run(ctx, store, new(positionSink), g.Group(), replica.Tables(r.Tables...), r.Register,
				mirror.WithLogger(mirrorLog.logger()), mirror.WithReplicaOptions(r.Options...))
		}()
		time.Sleep(5 * time.Second)

		var replies []error
		for way := range failures {
			key := understudy.Path(way)
			g.do(way, func(ctx context.Context) {
				payout.Start(ctx, key, &text{Value: way})
				monthly.Set(ctx, key, understudy.Now(ctx))
			})
			for _, method := range []string{keyed, primaryOnly} {
				_, err := g.call(method, way, func(ctx context.Context) (string, error) { return "", ask(ctx, way) })
				replies = append(replies, err)
			}

			// A handler may store the text too.
			g.do(way, func(ctx context.Context) { put(ctx, key, ask(ctx, way).Error()) })
		}
		g.do("dead", func(ctx context.Context) { monthly.Set(ctx, "dead", understudy.Now(ctx)) })
		time.Sleep(30 * time.Second)

		snapshot, err := g.SaveSnapshot()
		g.must(err)
		stopMirror()
		g.must(<-mirrored)
		places := map[string]string{
			"the journals": readAll(t, journals), "the archive": readAll(t, bucket), "the snapshot": string(snapshot),
			"the replicas' log": replicaLog.String(), "the mirror's log": mirrorLog.String(),
			"the replies":       fmt.Sprint(replies),
			"the pending tasks": fmt.Sprint(g.wantOperated(len(failures), listPending, "", "")),
			"the dead letters":  fmt.Sprint(g.wantOperated(1, listDead, "", "")),
		}
		var statuses string
		for i := range 3 {
			statuses += fmt.Sprintf("%+v", g.Replica(i).Status())
		}

		// The host shows that the search would have found the token.
		for place, content := range places {
			if strings.Contains(content, token) || !strings.Contains(content, "https://hooks.example/...") {
				t.Errorf("%s: has the token, or lacks the host", place)
			}
		}
		if strings.Contains(statuses, token) || !strings.Contains(statuses, "timer failed") {
			t.Errorf("the statuses have the token, or lack the failure: %s", statuses)
		}
	})
}

// dialExternal starts an ordinary gRPC server for s, and returns a handler's connection to it.
func dialExternal(t *testing.T, s *service) *grpc.ClientConn {
	network := simnet.New()
	listener, err := network.Listen("rates")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	server.RegisterService(&serviceDesc, s)
	go func() { _ = server.Serve(listener) }() // it ends with Stop
	t.Cleanup(server.Stop)

	conn, err := grpc.NewClient("passthrough:///"+listener.Addr().String(), append(interceptor.ExternalDialOptions(),
		grpc.WithContextDialer(network.Dialer("replica")), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() }) // the test is over
	return conn
}

// These errors do not pass through SideEffect. Only the primary has them, so it must log them.
func TestLoggedErrorLacksTheURLOfAFailedRequest(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		journals := t.TempDir()
		store, err := archive.OpenDir(t.TempDir())
		if err != nil {
			t.Fatal(err)
		}
		const ordinary = keyless
		g := startArchived(t, journals, store, nil,
			understudytest.ReplicaOptions(replica.WithOrdinaryHandlers(), replica.WithDeterministic(keyed)))
		rates := dialExternal(t, g.service)

		const link = "see https://help.example/quotes"
		for _, way := range []string{"plain", "wrapped", "formatted", "status"} {
			fail := func(ctx context.Context) (string, error) {
				return "", fmt.Errorf("%w; %s", failures[way](ctx), link)
			}
			external := g.request("ann", fail)
			callExternal := func(ctx context.Context) (string, error) {
				return "", rates.Invoke(ctx, keyed, external, new(text))
			}

			for method, h := range map[string]handler{primaryOnly: fail, ordinary: fail, keyed: callExternal} {
				_, err := g.call(method, "ann", h)
				if got := fmt.Sprint(err); !strings.Contains(got, "hooks.example/...") || !strings.Contains(got, link) {
					t.Errorf("%s, %s: the error %q lacks the host or the link", method, way, got)
				}
			}
		}

		if stored := readAll(t, journals); strings.Contains(stored, token) || !strings.Contains(stored, link) {
			t.Error("the journals have the token, or lack the errors")
		}
	})
}

// The text may quote the receiver's answer, with a secret that no pattern finds.
func TestOnlyThePrimaryHasTheTextOfAFailedAttempt(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		run := func(context.Context, string, *text) (*text, error) {
			return nil, status.Error(codes.Unauthenticated, "the key "+token+" is wrong")
		}
		var log logbook
		dir := t.TempDir()
		store, err := archive.OpenDir(dir)
		if err != nil {
			t.Fatal(err)
		}
		journals := t.TempDir()
		g := startArchived(t, journals, store, declare(payout.Handle(run, nil)), understudytest.Logger(log.logger()))
		g.must(g.startTask(payout, "ann/1"))
		time.Sleep(500 * time.Millisecond)

		withText := strings.Count(log.String(), token)
		withCode := strings.Count(log.String(), "code = Unauthenticated")
		if withText != 1 || withCode != 3 {
			t.Errorf("%d replicas have logged the text and %d the code, want 1 and 3:\n%s", withText, withCode, &log)
		}

		time.Sleep(15 * time.Second)
		if strings.Contains(readAll(t, journals)+readAll(t, dir), token) {
			t.Error("a journal or the archive has the text")
		}
	})
}

func TestShortenedErrorOfASideEffectKeepsItsCodeAndCause(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := start(t, nil)
		ask := func(method, way string) string {
			got, err := g.call(method, "ann", func(ctx context.Context) (string, error) {
				_, err := understudy.SideEffect(ctx, "quote", func(ctx context.Context) ([]byte, error) {
					return nil, failures[way](ctx)
				})
				return fmt.Sprint(errors.Is(err, errRefused), " ", err), nil
			})
			g.must(err)
			return got
		}

		const cause = `Post "https://hooks.example/...": connection refused`
		if got := ask(keyed, "status"); got != "false rpc error: code = NotFound desc = "+cause {
			t.Errorf("a handler has received %s", got)
		}
		if got := ask(primaryOnly, "wrapped"); got != "true notify: "+cause {
			t.Errorf("a primary-only handler has received %s", got)
		}
	})
}
