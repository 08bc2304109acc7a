package scenario

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

func registerRoom(s grpc.ServiceRegistrar) replica.Snapshotter {
	r := testservice.NewRoom()
	s.RegisterService(&testservice.RoomDesc, r)
	return r
}

// openStream begins a streaming call of test.Room.
func openStream(ctx context.Context, conn *grpc.ClientConn, method string) (grpc.ClientStream, error) {
	for i := range testservice.RoomDesc.Streams {
		if desc := &testservice.RoomDesc.Streams[i]; desc.StreamName == method {
			return conn.NewStream(ctx, desc, "/test.Room/"+method)
		}
	}
	return nil, fmt.Errorf("there is no method %s", method)
}

const talkers, linesEach = 3, 3

// talks says its lines, each once it has heard the one before, and returns all that it hears.
func talks(ctx context.Context, conn *grpc.ClientConn, name string) (heard []string, err error) {
	stream, err := openStream(ctx, conn, "Talk")
	if err != nil {
		return nil, err
	}
	said := 0
	say := func() error {
		defer func() { said++ }()
		if said == 0 {
			return testservice.Send(stream, name)
		}
		return testservice.Send(stream, fmt.Sprint("line ", said))
	}
	if err := say(); err != nil {
		return nil, err
	}
	closed := false
	for {
		line, err := testservice.Receive(stream)
		switch {
		case errors.Is(err, io.EOF):
			return heard, nil
		case err != nil:
			return heard, err
		}
		heard = append(heard, line)
		switch {
		case strings.HasPrefix(line, name) && said <= linesEach:
			err = say()
		case said > linesEach && !closed && len(slices.DeleteFunc(slices.Clone(heard), func(line string) bool {
			return !strings.Contains(line, fmt.Sprint("line ", linesEach))
		})) == talkers:
			closed = true
			err = stream.CloseSend()
		}
		if err != nil {
			return heard, err
		}
	}
}

// uploads sends texts, and returns what the handler says of them.
func uploads(ctx context.Context, conn *grpc.ClientConn) (string, error) {
	stream, err := openStream(ctx, conn, "Upload")
	for i := 0; err == nil && i < 5; i++ {
		err = testservice.Send(stream, strings.Repeat("x", 20_000))
	}
	if err != nil {
		return "", err
	}
	if err := stream.CloseSend(); err != nil {
		return "", err
	}
	return testservice.Receive(stream)
}

// states asks for a statement of more than the window, and says how many messages have come.
func states(ctx context.Context, conn *grpc.ClientConn) (n int, err error) {
	const most = 500 // 250 kB
	stream, err := openStream(ctx, conn, "Statement")
	if err == nil {
		err = testservice.Send(stream, strings.Repeat("y", most))
	}
	if err == nil {
		err = stream.CloseSend()
	}
	for err == nil {
		var text string
		if text, err = testservice.Receive(stream); err == nil && len(text) != most {
			return n, fmt.Errorf("message %d has %d bytes", n, len(text))
		}
		n++
	}
	if !errors.Is(err, io.EOF) {
		return n, err
	}
	if n--; n != most {
		return n, fmt.Errorf("%d messages have come", n)
	}
	return n, nil
}

// streamHistory runs a chat of three, an upload and a statement, and holds what each has heard
// against what was said.
func streamHistory(
	t *testing.T, level understudy.Level, mix int, arm func(*understudytest.Cluster, map[simnet.Link]int),
) (before, after map[simnet.Link]int) {
	c := understudytest.New(t, 3, registerRoom, understudytest.Level(level), understudytest.Logger(verbose),
		passive(mix))
	conns := []*grpc.ClientConn{c.Dial("client0"), c.Dial("client1")}
	before = c.Network().Writes()
	if arm != nil {
		arm(c, before)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	var wg sync.WaitGroup
	heard := make([][]string, talkers)
	for i := range talkers {
		wg.Go(func() {
			time.Sleep(time.Duration(i) * 37 * time.Microsecond) // fake; staggered, so that runs repeat
			var err error
			if heard[i], err = talks(ctx, conns[i%2], fmt.Sprint("talker", i)); err != nil {
				t.Errorf("talker %d has heard %q, and then %v", i, heard[i], err)
			}
		})
	}
	wg.Go(func() {
		time.Sleep(11 * time.Microsecond)
		if said, err := uploads(ctx, conns[0]); err != nil || said != "5 texts, 100000 bytes" {
			t.Errorf("the upload has brought %q, %v", said, err)
		}
	})
	wg.Go(func() {
		time.Sleep(17 * time.Microsecond)
		if n, err := states(ctx, conns[1]); err != nil {
			t.Errorf("after %d messages of the statement: %v", n, err)
		}
	})
	wg.Wait()
	after = c.Network().Writes()
	alive := []int{0, 1, 2}
	if arm != nil {
		c.Bury(0)
		alive = alive[1:]
		c.Primary()
		c.AwaitInSync(2)
	}
	c.AwaitExecuted()
	lines := c.State(alive[0]).(*testservice.Room).Lines()
	for _, i := range alive[1:] {
		if got := c.State(i).(*testservice.Room).Lines(); !slices.Equal(got, lines) {
			t.Errorf("I1: replica %d has heard %q, replica %d %q", i, got, alive[0], lines)
		}
	}
	if len(lines) != talkers*(linesEach+2) {
		t.Errorf("%d lines were said: %q", len(lines), lines)
	}
	for i, h := range heard { // until it left
		if len(h) > len(lines) || !slices.Equal(h, lines[:len(h)]) {
			t.Errorf("talker %d has heard %q, and said was %q", i, h, lines)
		}
	}
	return before, after
}

// Streams of all kinds go on when the primary dies, whenever it does: no message of either
// direction is lost, doubled or reordered.
func TestStreamsGoOnWheneverThePrimaryDies(t *testing.T) {
	for _, level := range levels {
		var before, after map[simnet.Link]int
		t.Run(level.String()+"/nobody dies", func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { before, after = streamHistory(t, level, 0, nil) })
		})
		for _, link := range links() {
			for k := 1; k <= after[link]-before[link]+1; k += every() {
				t.Run(fmt.Sprintf("%s/%s>%s/%d", level, link.From, link.To, k), func(t *testing.T) {
					t.Parallel()
					synctest.Test(t, func(t *testing.T) {
						streamHistory(t, level, k, func(c *understudytest.Cluster, base map[simnet.Link]int) {
							c.KillWhen(0, link, base[link]+k, k%2 == 0)
						})
					})
				})
			}
		}
	}
}

// A replica joins while people talk, at whatever moment, and takes over when the others die: the
// handlers are entered again there, and nobody notices.
func TestJoinersTakeOverOpenStreams(t *testing.T) {
	alternatives(t, 12, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 2, registerRoom, understudytest.Level(level), understudytest.Logger(verbose))
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		stream, err := openStream(ctx, c.Dial("client"), "Talk")
		if err != nil {
			t.Fatal(err)
		}
		talk := func(line, want string) {
			t.Helper()
			if err := testservice.Send(stream, line); err != nil {
				t.Fatalf("saying %q: %v", line, err)
			}
			if got, err := testservice.Receive(stream); err != nil || got != want {
				t.Fatalf("said %q, and heard %q, %v", line, got, err)
			}
		}
		talk("ann", "ann comes")
		for i := range 20 {
			if i == k {
				c.Start(c.Grow())
			}
			talk(fmt.Sprint(i), fmt.Sprint("ann: ", i))
		}
		c.AwaitInSync(3)
		for i := range 2 { // then the one that joined is alone
			c.Kill(i)
			talk("still", "ann: still")
		}
		if c.Primary() != 2 {
			t.Errorf("replica %d leads", c.Primary())
		}
		talk("here", "ann: here")
	})
}

// A join waits for handlers that can't be entered again, and in the end breaks them: both sides are
// told.
func TestJoinBreaksWhatCantBeEnteredAgain(t *testing.T) {
	for _, level := range levels {
		synctest.Test(t, func(t *testing.T) {
			c := understudytest.New(t, 2, registerRoom, understudytest.Level(level), understudytest.Logger(verbose))
			conn := c.Dial("client")
			upload := func() grpc.ClientStream {
				stream, err := openStream(t.Context(), conn, "Upload")
				if err == nil {
					err = testservice.Send(stream, "x")
				}
				if err != nil {
					t.Fatal(err)
				}
				time.Sleep(time.Second) // fake: it is open on every replica
				return stream
			}
			short := upload()
			c.Start(c.Grow())
			time.Sleep(3 * time.Second) // fake
			if n := len(c.View().InSync); n != 2 {
				t.Errorf("%v: %d are in-sync while an upload is open", level, n)
			}
			if err := short.CloseSend(); err != nil {
				t.Fatal(err)
			}
			if said, err := testservice.Receive(short); err != nil || said != "1 texts, 1 bytes" {
				t.Errorf("%v: an upload that ends in time has brought %q, %v", level, said, err)
			}
			c.AwaitInSync(3)
			long := upload()
			c.Start(c.Grow())
			began := time.Now()
			_, err := testservice.Receive(long)
			took := time.Since(began)
			if status.Code(err) != codes.Aborted || took < 9*time.Second || took > 13*time.Second {
				t.Errorf("%v: an upload that doesn't end is told %v, after %v", level, err, took)
			}
			c.AwaitInSync(4)
		})
	}
}

// A read-only stream goes on behind its last message when the primary dies, whoever leads, and
// skips nothing.
func TestWatchGoesOnBehindItsLastMessage(t *testing.T) {
	alternatives(t, 12, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 3, registerRoom, understudytest.Level(level), understudytest.Logger(verbose))
		conn := c.Dial("client")
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		watch, err := openStream(ctx, conn, "Watch")
		if err == nil {
			err = testservice.Send(watch, "from the beginning")
		}
		if err != nil {
			t.Fatal(err)
		}
		talk, err := openStream(ctx, conn, "Talk")
		if err != nil {
			t.Fatal(err)
		}
		var wg sync.WaitGroup
		wg.Go(func() {
			for i := range 20 {
				if i == 6 || i == 13 {
					time.Sleep(time.Duration(k) * 100 * time.Microsecond) // fake
					c.Kill(c.Primary())
				}
				if err := testservice.Send(talk, fmt.Sprint("line", i)); err != nil {
					t.Errorf("saying %d: %v", i, err)
				}
				if _, err := testservice.Receive(talk); err != nil {
					t.Errorf("hearing %d: %v", i, err)
				}
			}
		})
		for i := 1; i <= 20; i++ {
			line, err := testservice.Receive(watch)
			if err != nil || !strings.HasPrefix(line, fmt.Sprint(i, " ")) {
				t.Fatalf("line %d is %q, %v", i, line, err)
			}
		}
		wg.Wait()
		cancel()
		if _, err := testservice.Receive(watch); status.Code(err) != codes.Canceled {
			t.Errorf("a watch that is cancelled ends with %v", err)
		}
	})
}
