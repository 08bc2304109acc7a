package transport_test

import (
	"context"
	"io"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/transport"
)

// The error names the option, and the store is not dialed.
func TestInvalidOptionsFailCalls(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		option transport.Option
		words  []string
	}{
		{nil, []string{"option 1", "nil"}},
		{transport.WithStore(nil), []string{"WithStore", "nil"}},
		{transport.WithLevel(understudy.Level(7)), []string{"WithLevel", "Level(7)"}},
		{transport.WithEtcd(nil, "", "secret"), []string{"WithEtcd", "must be set together"}},
		{transport.WithEtcd(nil, "", ""), []string{"WithEtcd", "cannot be combined with WithStore"}},
		{transport.WithLevel(0), []string{"WithLevel", "Level(0)"}},
		{transport.WithLevel(-1), []string{"WithLevel"}},
		{transport.WithDefaultTimeout(-time.Second), []string{"WithDefaultTimeout", "-1s"}},
		{transport.WithUnreplicated("/a.B/C"), []string{"WithUnreplicated", "/a.B/C"}},
		{transport.WithSeeds(`"a:1`, `b:2"`), []string{"WithSeeds", "not host:port"}},
		{transport.WithLogger(nil), []string{"WithLogger", "nil"}},
		{transport.WithClock(nil), []string{"WithClock", "nil"}},
		{transport.WithMonitor(nil), []string{"WithMonitor", "nil"}},
	} {
		elect := transport.WithElectionDialer(func([]string, string) (election.Election, io.Closer, error) {
			t.Errorf("%v: the store was dialed despite the invalid option", tt.words)
			return nil, nil, io.EOF
		})
		for _, connected := range []bool{false, true} {
			conn, err := grpc.NewClient(target, append(transport.DialOptions(elect, tt.option),
				grpc.WithTransportCredentials(insecure.NewCredentials()))...)
			if err != nil {
				t.Fatal(err)
			}
			if connected {
				conn.Connect()
			}
			_, err = callEcho(t.Context(), conn, "hello")
			wantStatus(t, err, codes.FailedPrecondition, tt.words...)
			_ = conn.Close()
		}
	}
}

// gRPC parses a target as a URL. The client must use the group name exactly as written, or fail.
func TestURLParsingDoesNotAlterGroupName(t *testing.T) {
	t.Parallel()
	for group, ok := range map[string]bool{
		"greeter": true, "a b": true, "ü": true, "..": true, "a&b": true, "a;b": true, "[x": true, "a:b": true,
		"@":  true,
		"\\": true, "a\"b": true,
		"greeter?v=2": false, "greeter?": false, "greeter#blue": false, "a%20b": false, "100%": false, "a%2Fb": false,
	} {
		for _, connected := range []bool{false, true} {
			found := make(chan string, 1)
			elect := transport.WithElectionDialer(func(_ []string, group string) (election.Election, io.Closer, error) {
				found <- group
				return nil, nil, io.EOF
			})
			conn, err := grpc.NewClient("replicated://127.0.0.1:1/"+group,
				append(transport.DialOptions(elect), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
			if err != nil {
				if ok {
					t.Errorf("NewClient for group %q: %v", group, err)
				}
				continue
			}
			if connected {
				conn.Connect()
			}
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			_, err = callEcho(ctx, conn, "hello")
			cancel()
			_ = conn.Close()
			if !ok {
				wantStatus(t, err, codes.FailedPrecondition)
				if !connected && len(found) > 0 {
					t.Errorf("invalid group %q was looked up as %q", group, <-found)
				}
				continue
			}
			select {
			case got := <-found:
				if got != group {
					t.Errorf("group %q was looked up as %q", group, got)
				}
			default:
				t.Errorf("group %q was never looked up: %v", group, err)
			}
		}
	}
}
