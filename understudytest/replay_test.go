package understudytest_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime"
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

// This example checks that the counter service is deterministic.
func TestExampleOfReplay(t *testing.T) {
	understudytest.Replay(t, registerCounter, func(ctx context.Context, conn *grpc.ClientConn) {
		for _, name := range []string{"apples", "pears", "apples"} {
			if _, err := add(ctx, conn, name); err != nil {
				t.Error(err)
			}
		}
	})
}

// The chat handlers are deterministic and can resume from a snapshot after any turn.
func TestReplayOfStreams(t *testing.T) {
	understudytest.Replay(t, registerRoom, func(ctx context.Context, conn *grpc.ClientConn) {
		runChat(ctx, t, conn)
	})
}

// runChat sends three messages on each of two chat streams.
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
		if err == nil && name == "bob" { // ann's stream stays open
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

// faultyService is nondeterministic in the way selected by fault.
type faultyService struct {
	*testservice.Room
	fault string
	later atomic.Int64
}

var faultyDesc = testservice.Describe("test.Faulty",
	testservice.Streaming[*faultyService, *wrapperspb.StringValue, *wrapperspb.StringValue]("Talk", true, true,
		(*faultyService).talk))

func (c *faultyService) talk(stream grpc.ServerStream) error {
	resumed := understudy.StreamState(stream.Context(), new(wrapperspb.Int64Value))
	n := 0
	if c.fault == "goroutine" && !resumed {
		go func() { _ = testservice.Send(stream, "hello") }()
	}
	for {
		text, err := testservice.Receive(stream)
		if err != nil {
			return err
		}
		switch c.fault {
		case "local": // n is missing from the StreamState
			n++
			text += fmt.Sprint(n)
		case "second send": // only the first Send after a Recv never blocks
			if err := testservice.Send(stream, "first"); err != nil {
				return err
			}
		case "clock":
			text += fmt.Sprint(time.Now())
		case "later":
			text += fmt.Sprint(c.later.Load())
			go c.countSlowly()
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

// countSlowly takes much longer than a turn. On a busy machine, a quick goroutine can finish before
// every next turn, and so cause no difference. It cannot sleep, because fake time stands still
// between the turns.
func (c *faultyService) countSlowly() {
	for range 5000 {
		runtime.Gosched()
	}
	c.later.Add(1)
}

func TestReplayAcceptsEchoWithEmptyStreamState(t *testing.T) {
	understudytest.Replay(t, func(s grpc.ServiceRegistrar) replica.Snapshotter {
		c := &faultyService{Room: testservice.NewRoom()}
		s.RegisterService(&faultyDesc, c)
		return c
	}, func(ctx context.Context, conn *grpc.ClientConn) {
		stream, err := conn.NewStream(ctx, &faultyDesc.Streams[0], "/test.Faulty/Talk")
		for i := 0; err == nil && i < 3; i++ {
			if err = testservice.Send(stream, "line"); err == nil {
				_, err = testservice.Receive(stream)
			}
		}
		if err != nil {
			t.Error(err)
		}
	})
}

// Replay reports by failing its test, so each case runs in a subprocess.
func TestReplayDetectsNondeterminism(t *testing.T) {
	const how = "UNDERSTUDY_TEST_FAULT"
	if os.Getenv(how) != "" {
		understudytest.Replay(t, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			c := &faultyService{Room: testservice.NewRoom(), fault: os.Getenv(how)}
			s.RegisterService(&faultyDesc, c)
			return c
		}, func(ctx context.Context, conn *grpc.ClientConn) {
			ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
			defer cancel()
			stream, err := conn.NewStream(ctx, &faultyDesc.Streams[0], "/test.Faulty/Talk")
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
		"map":         "of /test.Faulty/Talk produced different output on eight processors",
		"clock":       "of /test.Faulty/Talk produced different output on eight processors, a second later",
		"later":       "of /test.Faulty/Talk produced different output on eight processors",
		"goroutine":   "/test.Faulty/Talk uses its stream outside the handler's goroutine",
		"second send": "while a Send blocks",
		"local":       "of /test.Faulty/Talk produced different output after restoring a snapshot",
	} {
		t.Run(fault, func(t *testing.T) {
			t.Parallel()
			test := exec.CommandContext(t.Context(), os.Args[0], "-test.run", "^TestReplayDetectsNondeterminism$")
			test.Env = append(os.Environ(), how+"="+fault)
			out, err := test.CombinedOutput()
			if err == nil || !strings.Contains(string(out), words) {
				t.Errorf("subprocess returned %v, want a failure containing %q; output:\n%s", err, words, out)
			}
		})
	}
}

// mergingSet is a set of names whose Restore keeps the existing ones, as the bulk loader of a
// database does.
type mergingSet struct {
	names     map[string]bool
	snapshots int // if it is positive, it counts the snapshots and varies their bytes
}

var setDesc = testservice.Describe("test.Set", testservice.Unary("Add", (*mergingSet).add),
	testservice.Unary("Put", (*mergingSet).put))

// add reports whether the name is new.
func (s *mergingSet) add(_ context.Context, name *wrapperspb.StringValue) (*wrapperspb.BoolValue, error) {
	isNew := !s.names[name.Value]
	s.names[name.Value] = true
	return wrapperspb.Bool(isNew), nil
}

// put has the same reply in every state.
func (s *mergingSet) put(_ context.Context, name *wrapperspb.StringValue) (*wrapperspb.BoolValue, error) {
	s.names[name.Value] = true
	return wrapperspb.Bool(true), nil
}

func (s *mergingSet) Snapshot() (func(io.Writer) error, error) {
	encoded, err := json.Marshal(s.names)
	if s.snapshots > 0 {
		encoded = append(encoded, strings.Repeat(" ", s.snapshots)...)
		s.snapshots++
	}
	return func(w io.Writer) error {
		_, err := w.Write(encoded)
		return err
	}, err
}

func (s *mergingSet) Restore(r io.Reader) error { return json.NewDecoder(r).Decode(&s.names) }

// Only the snapshot reveals the rows that Put leaves behind. If its bytes vary, only a reply does.
func TestReplayDetectsRestoreThatMerges(t *testing.T) {
	const how = "UNDERSTUDY_TEST_METHOD"
	if method := os.Getenv(how); method != "" {
		understudytest.Replay(t, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			s := &mergingSet{names: map[string]bool{}}
			if method == "Add" {
				s.snapshots = 1
			}
			r.RegisterService(&setDesc, s)
			return s
		}, func(ctx context.Context, conn *grpc.ClientConn) {
			err := conn.Invoke(ctx, "/test.Set/"+method, wrapperspb.String("ada"), new(wrapperspb.BoolValue))
			if err != nil {
				t.Error(err)
			}
		})
		return
	}

	for _, method := range []string{"Add", "Put"} {
		t.Run(method, func(t *testing.T) {
			t.Parallel()
			test := exec.CommandContext(t.Context(), os.Args[0], "-test.run", "^TestReplayDetectsRestoreThatMerges$")
			test.Env = append(os.Environ(), how+"="+method)
			out, err := test.CombinedOutput()

			const words = "check that Restore replaces the whole state"
			if err == nil || !strings.Contains(string(out), words) {
				t.Errorf("subprocess returned %v, want a failure containing %q; output:\n%s", err, words, out)
			}
		})
	}
}

func registerRoom(s grpc.ServiceRegistrar) replica.Snapshotter {
	r := testservice.NewRoom()
	s.RegisterService(&testservice.RoomDesc, r)
	return r
}
