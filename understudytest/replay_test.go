package understudytest_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// Replay makes calls, and then executes them again, to see whether their handlers are
// deterministic.
func TestExampleOfReplay(t *testing.T) {
	understudytest.Replay(t, registerCounter, func(ctx context.Context, conn *grpc.ClientConn) {
		for _, name := range []string{"apples", "pears", "apples"} {
			if _, err := add(ctx, conn, name); err != nil {
				t.Error(err)
			}
		}
	})
}

// A chat's handlers are deterministic, and are entered again after each turn.
func TestReplayOfStreams(t *testing.T) {
	understudytest.Replay(t, registerRoom, func(ctx context.Context, conn *grpc.ClientConn) {
		runChat(ctx, t, conn)
	})
}

// converses has two callers say something.
func runChat(ctx context.Context, t *testing.T, conn *grpc.ClientConn) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	t.Cleanup(cancel)
	for _, name := range []string{"ann", "bob"} {
		stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true},
			"/test.Room/Talk")
		for i := 0; err == nil && i < 3; i++ {
			if err = testservice.Send(stream, fmt.Sprint(name, i)); err == nil {
				_, err = testservice.Receive(stream)
			}
		}
		if err == nil && name == "bob" { // ann stays
			err = stream.CloseSend()
			for err == nil {
				_, err = testservice.Receive(stream)
			}
		}
		if err != nil && !errors.Is(err, io.EOF) {
			t.Error(err)
		}
	}
}

// careless is a service whose handler does what it mustn't.
type faultyService struct {
	*testservice.Room
	fault string
	later atomic.Int64
}

var faultyDesc = testservice.Describe("test.Careless",
	testservice.Streaming[*faultyService, *wrapperspb.StringValue, *wrapperspb.StringValue]("Talk", true, true,
		(*faultyService).talk))

func (c *faultyService) talk(stream grpc.ServerStream) error {
	resumed, n := understudy.StreamState(stream.Context(), new(wrapperspb.Int64Value)), 0
	if c.fault == "goroutine" && !resumed {
		go func() { _ = testservice.Send(stream, "hello") }()
	}
	for {
		text, err := testservice.Receive(stream)
		if err != nil {
			return err
		}
		switch c.fault {
		case "local": // which it should have put there
			n++
			text += fmt.Sprint(n)
		case "clock":
			text += fmt.Sprint(time.Now())
		case "later":
			text += fmt.Sprint(c.later.Load())
			go c.later.Add(1)
		case "map":
			many := map[int]bool{}
			for i := range 50 {
				many[i] = true
			}
			for i := range many {
				text += fmt.Sprint(i)
			}
		}
		if err := testservice.Send(stream, text); err != nil {
			return err
		}
	}
}

// What Replay finds fails its test: so the test runs in a process of its own.
func TestReplayDetectsNondeterminism(t *testing.T) {
	const how = "UNDERSTUDY_CARELESS"
	if os.Getenv(how) != "" {
		understudytest.Replay(t, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			c := &faultyService{Room: testservice.NewRoom(), fault: os.Getenv(how)}
			s.RegisterService(&faultyDesc, c)
			return c
		}, func(ctx context.Context, conn *grpc.ClientConn) {
			ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
			defer cancel()
			stream, err := conn.NewStream(ctx, &faultyDesc.Streams[0], "/test.Careless/Talk")
			for i := 0; err == nil && i < 50; i++ {
				if err = testservice.Send(stream, "line"); err == nil {
					_, err = testservice.Receive(stream)
				}
			}
			if err != nil {
				t.Error(err)
			}
		})
		return
	}
	for fault, words := range map[string]string{
		"map":       "of /test.Careless/Talk, has said something else on eight processors",
		"clock":     "of /test.Careless/Talk, has said something else on eight processors, a second later",
		"later":     "of /test.Careless/Talk, has said something else on eight processors",
		"goroutine": "/test.Careless/Talk uses its stream in a goroutine that isn't its handler's",
		"local":     "of /test.Careless/Talk, has said something else after a replica has joined",
	} {
		t.Run(fault, func(t *testing.T) {
			t.Parallel()
			test := exec.CommandContext(t.Context(), os.Args[0], "-test.run", "^TestReplayFinds$")
			test.Env = append(os.Environ(), how+"="+fault)
			out, err := test.CombinedOutput()
			if err == nil || !strings.Contains(string(out), words) {
				t.Errorf("%v, and not %q:\n%s", err, words, out)
			}
		})
	}
}

func registerRoom(s grpc.ServiceRegistrar) replica.Snapshotter {
	r := testservice.NewRoom()
	s.RegisterService(&testservice.RoomDesc, r)
	return r
}
