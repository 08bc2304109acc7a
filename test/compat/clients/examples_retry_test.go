//go:build unix

package clients

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/test/harness/stock"
)

// attemptScripts decides the attempts of a call whose token is a script: a list with one code for
// each attempt. OK serves the attempt, Unavailable serves it and loses the answer, and any other
// code rejects it.
type attemptScripts struct {
	mu       sync.Mutex
	attempts map[string]int // by idempotency key
}

// script returns the token for a list of codes.
func script(attempts ...codes.Code) string {
	token, _ := json.Marshal(attempts) // numbers always encode
	return string(token)
}

// next returns the code for an attempt. It is OK without a script, and after its end.
func (s *attemptScripts) next(ctx context.Context) codes.Code {
	value := func(key string) string { return strings.Join(metadata.ValueFromIncomingContext(ctx, key), "") }
	var script []codes.Code
	if json.Unmarshal([]byte(value("token")), &script) != nil {
		return codes.OK
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.attempts == nil {
		s.attempts = map[string]int{}
	}
	key := value(wire.IdempotencyKey)
	attempt := s.attempts[key]
	s.attempts[key]++

	if attempt >= len(script) {
		return codes.OK
	}
	return script[attempt]
}

func (s *attemptScripts) intercept(
	ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler,
) (any, error) {
	code := s.next(ctx)
	switch code {
	case codes.OK:
		return next(ctx, req)
	case codes.Unavailable:
		_, _ = next(ctx, req) // the answer is lost
	}
	return nil, status.Error(code, "as in the script")
}

func TestExamplesReportThatARejectedRetryMayHaveBeenExecuted(t *testing.T) {
	forEachKind(t, func(t *testing.T, g *logGroup, kind stock.Kind) {
		ctx := t.Context()
		c := g.connect(kind, g.Addrs()[:1], 0) // a script belongs to one replica
		wantDoubt := func(command stock.Command) (key string) {
			t.Helper()
			reply, err := c.Do(ctx, command)
			isInDoubt := status.Code(err) == codes.Unknown && strings.Contains(reply.Message, "may have been executed")
			if !isInDoubt || reply.Key == "" {
				t.Fatalf("%s: got %v with the key %q, want an unknown outcome", command.Token, err, reply.Key)
			}
			return reply.Key
		}

		for _, code := range []codes.Code{
			codes.Unauthenticated, codes.PermissionDenied, codes.ResourceExhausted, codes.Unimplemented,
		} {
			before, err := c.Append(ctx)
			g.check(err)

			command := stock.Command{Do: stock.DoAppend, Text: rand.Text(), Token: script(code)}
			if _, err := c.Do(ctx, command); status.Code(err) != code {
				t.Errorf("got %v for a first attempt, want %v", err, code)
			}

			command.Token = script(codes.Unavailable, code)
			command.Key = wantDoubt(command)
			command.Token = ""
			again, err := c.Do(ctx, command)
			g.check(err)
			if again.Number != before.Number+1 {
				t.Errorf("after %v: got entry %d, want the stored entry %d", code, again.Number, before.Number+1)
			}
		}

		// A stored error is the call's outcome, whichever attempt receives it.
		_, err := c.Do(ctx, stock.Command{Do: stock.DoFail, Code: codes.PermissionDenied,
			Token: script(codes.Aborted)})
		if status.Code(err) != codes.PermissionDenied {
			t.Errorf("got %v, want the handler's error", err)
		}

		// The doubt outlasts a wait that ends with nothing, but such a wait causes none.
		g.drainJobs(c)
		take := stock.Command{Do: stock.DoTake, WaitMs: 1, Token: script(codes.OK, codes.Unauthenticated)}
		if _, err := c.Do(ctx, take); status.Code(err) != codes.Unauthenticated {
			t.Errorf("got %v after a wait that has ended, want the rejection", err)
		}
		take.Token = script(codes.Unavailable, codes.OK, codes.Unauthenticated)
		wantDoubt(take)
	})
}

func TestRoundRobinReportsTheKeyOfAFailedCall(t *testing.T) {
	g := startLogGroup(t)
	for _, kind := range []stock.Kind{stock.NodeRoundRobin, stock.PythonRoundRobin} {
		c := g.connect(kind, g.Addrs(), 0)
		failed, _ := c.Do(t.Context(), stock.Command{Do: stock.DoFail, Code: codes.NotFound})

		// The group knows the key, so it refuses another request under it.
		_, err := c.Do(t.Context(), stock.Command{Do: stock.DoAppend, Text: "other", Key: failed.Key})
		if status.Code(err) != codes.InvalidArgument {
			t.Errorf("%s: got %v for the key of %+v, want InvalidArgument", kind.Name, err, failed)
		}
	}
}

func TestGoLoopRepeatsACallWithTheKeyOfItsError(t *testing.T) {
	// The first attempt loses its answer, and its retry is rejected.
	attempts := []codes.Code{codes.Unavailable, codes.Unauthenticated, codes.OK}
	var keys []string
	invoke := func(ctx context.Context, _ string, _, _ any, _ *grpc.ClientConn, _ ...grpc.CallOption) error {
		md, _ := metadata.FromOutgoingContext(ctx)
		keys = append(keys, strings.Join(md[wire.IdempotencyKey], ","))
		return status.Error(attempts[len(keys)-1], "as in the script")
	}

	err := callWithRetries(t.Context(), "", nil, nil, nil, invoke)
	failed, ok := errors.AsType[*callError](err)
	if !ok || status.Code(err) != codes.Unauthenticated {
		t.Fatalf("got %v, want the rejection with its key", err)
	}

	ctx := metadata.AppendToOutgoingContext(t.Context(), wire.IdempotencyKey, failed.Key)
	if err := callWithRetries(ctx, "", nil, nil, nil, invoke); err != nil {
		t.Fatal(err)
	}
	if want := slices.Repeat([]string{failed.Key}, len(attempts)); !slices.Equal(keys, want) {
		t.Errorf("the attempts had the keys %q, want %q", keys, want)
	}
}
