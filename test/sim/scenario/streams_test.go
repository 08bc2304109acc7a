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

// openStream opens a streaming call to test.Room.
func openStream(ctx context.Context, conn *grpc.ClientConn, method string) (grpc.ClientStream, error) {
	for i := range testservice.RoomDesc.Streams {
		if desc := &testservice.RoomDesc.Streams[i]; desc.StreamName == method {
			return conn.NewStream(ctx, desc, "/test.Room/"+method)
		}
	}
	return nil, fmt.Errorf("unknown method %s", method)
}

const chatUsers, linesEach = 3, 3

// runChat joins the chat and sends each line after receiving the echo of the previous one. It
// returns all received lines.
func runChat(ctx context.Context, conn *grpc.ClientConn, name string) (received []string, err error) {
	stream, err := openStream(ctx, conn, "Talk")
	if err != nil {
		return nil, err
	}
	sent := 0
	send := func() error {
		defer func() { sent++ }()
		if sent == 0 {
			return testservice.Send(stream, name)
		}
		return testservice.Send(stream, fmt.Sprint("line ", sent))
	}
	if err := send(); err != nil {
		return nil, err
	}
	closed := false
	for {
		line, err := testservice.Receive(stream)
		switch {
		case errors.Is(err, io.EOF):
			return received, nil
		case err != nil:
			return received, err
		}
		received = append(received, line)
		switch {
		case strings.HasPrefix(line, name) && sent <= linesEach:
			err = send()
		case sent > linesEach && !closed && len(slices.DeleteFunc(slices.Clone(received), func(line string) bool {
			return !strings.Contains(line, fmt.Sprint("line ", linesEach))
		})) == chatUsers:
			closed = true
			err = stream.CloseSend()
		}
		if err != nil {
			return received, err
		}
	}
}

// runUpload makes a client-streaming call and returns the handler's summary.
func runUpload(ctx context.Context, conn *grpc.ClientConn) (string, error) {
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

// download makes a server-streaming call whose output exceeds the flow control window, and returns
// the number of messages received.
func download(ctx context.Context, conn *grpc.ClientConn) (n int, err error) {
	const size = 500 // 250 kB
	stream, err := openStream(ctx, conn, "Statement")
	if err == nil {
		err = testservice.Send(stream, strings.Repeat("y", size))
	}
	if err == nil {
		err = stream.CloseSend()
	}
	for err == nil {
		var text string
		if text, err = testservice.Receive(stream); err == nil && len(text) != size {
			return n, fmt.Errorf("message %d has %d bytes", n, len(text))
		}
		n++
	}
	if !errors.Is(err, io.EOF) {
		return n, err
	}
	n--
	if n != size {
		return n, fmt.Errorf("received %d messages, want 500", n)
	}
	return n, nil
}

// streamHistory runs a chat with three users, an upload and a download, and compares the received
// messages with the replicas' state. Its parameters and results are as for runHistory.
func streamHistory(
	t *testing.T, level understudy.Level, mix int, arm func(*understudytest.Cluster, map[simnet.Link]int),
) (before, after map[simnet.Link]int) {
	c := understudytest.New(t, 3, registerRoom, understudytest.Level(level), understudytest.Logger(verbose),
		passive(mix), selectedQuorumCommit(level))
	conns := []*grpc.ClientConn{c.Dial("client0"), c.Dial("client1")}
	before = c.Network().Writes()
	if arm != nil {
		arm(c, before)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	var wg sync.WaitGroup
	received := make([][]string, chatUsers)
	for i := range chatUsers {
		wg.Go(func() {
			time.Sleep(time.Duration(i) * 37 * time.Microsecond) // staggered, so that runs are reproducible
			var err error
			if received[i], err = runChat(ctx, conns[i%2], fmt.Sprint("user", i)); err != nil {
				t.Errorf("user %d received %q and then failed: %v", i, received[i], err)
			}
		})
	}
	wg.Go(func() {
		time.Sleep(11 * time.Microsecond)
		if reply, err := runUpload(ctx, conns[0]); err != nil || reply != "5 texts, 100000 bytes" {
			t.Errorf("upload returned %q, %v", reply, err)
		}
	})
	wg.Go(func() {
		time.Sleep(17 * time.Microsecond)
		if n, err := download(ctx, conns[1]); err != nil {
			t.Errorf("download failed after %d messages: %v", n, err)
		}
	})
	wg.Wait()
	after = c.Network().Writes()
	alive := []int{0, 1, 2}
	if arm != nil {
		c.Reap(0)
		alive = alive[1:]
		c.Primary()
		c.AwaitInSync(2)
	}
	c.AwaitExecuted()
	lines := c.State(alive[0]).(*testservice.Room).Lines()
	for _, i := range alive[1:] {
		if got := c.State(i).(*testservice.Room).Lines(); !slices.Equal(got, lines) {
			t.Errorf("agreement: replica %d has chat lines %q, replica %d has %q", i, got, alive[0], lines)
		}
	}
	if len(lines) != chatUsers*(linesEach+2) {
		t.Errorf("wrong number of chat lines (%d): %q", len(lines), lines)
	}
	for i, h := range received { // each user receives the lines until it leaves
		if len(h) > len(lines) || !slices.Equal(h, lines[:len(h)]) {
			t.Errorf("user %d received %q, want a prefix of %q", i, h, lines)
		}
	}
	return before, after
}

// Streams of all kinds survive a primary crash at any message. No message in either direction is
// lost, duplicated or reordered.
func TestStreamsSurvivePrimaryCrashAtEveryMessage(t *testing.T) {
	for _, level := range levels {
		var before, after map[simnet.Link]int
		t.Run(level.String()+"/no crash", func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { before, after = streamHistory(t, level, 0, nil) })
		})
		for _, link := range primaryLinks() {
			for k := 1; k <= after[link]-before[link]+1; k += faultStride() {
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

// A replica joins during a chat and takes over when the others crash. It resumes the stream handler
// without the client noticing.
func TestJoinersTakeOverOpenStreams(t *testing.T) {
	forEachLevel(t, 12, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 2, registerRoom, understudytest.Level(level), understudytest.Logger(verbose))
		c.SetMinInSync(1)
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		stream, err := openStream(ctx, c.Dial("client"), "Talk")
		if err != nil {
			t.Fatal(err)
		}
		talk := func(line, want string) {
			t.Helper()
			if err := testservice.Send(stream, line); err != nil {
				t.Fatalf("Send(%q): %v", line, err)
			}
			if got, err := testservice.Receive(stream); err != nil || got != want {
				t.Fatalf("after sending %q: Receive() = %q, %v", line, got, err)
			}
		}
		talk("ann", "ann comes")
		for i := range 20 {
			if i == k {
				c.Start(c.AddReplica())
			}
			talk(fmt.Sprint(i), fmt.Sprint("ann: ", i))
		}
		c.AwaitInSync(3)
		for i := range 2 { // leaves only the joiner
			c.Kill(i)
			talk("still", "ann: still")
		}
		if c.Primary() != 2 {
			t.Errorf("primary is replica %d, want 2", c.Primary())
		}
		talk("here", "ann: here")
	})
}

// A join waits for stream handlers that cannot be resumed, and aborts their calls after a timeout.
func TestJoinAbortsNonResumableStreams(t *testing.T) {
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
				time.Sleep(time.Second) // until the stream is open on every replica
				return stream
			}
			short := upload()
			c.Start(c.AddReplica())
			time.Sleep(3 * time.Second)
			if n := len(c.View().InSync); n != 2 {
				t.Errorf("%v: got %d in-sync replicas during the upload, want 2", level, n)
			}
			if err := short.CloseSend(); err != nil {
				t.Fatal(err)
			}
			if reply, err := testservice.Receive(short); err != nil || reply != "1 texts, 1 bytes" {
				t.Errorf("%v: short upload returned %q, %v", level, reply, err)
			}
			c.AwaitInSync(3)
			long := upload()
			c.Start(c.AddReplica())
			began := time.Now()
			_, err := testservice.Receive(long)
			took := time.Since(began)
			if status.Code(err) != codes.Aborted || took < 9*time.Second || took > 13*time.Second {
				t.Errorf("%v: long upload returned %v after %v, want Aborted after about 10s", level, err, took)
			}
			c.AwaitInSync(4)
		})
	}
}

// After a failover, a read-only stream resumes after its last delivered message without a gap.
func TestReadOnlyStreamResumesAfterLastMessage(t *testing.T) {
	forEachLevel(t, 12, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 3, registerRoom, understudytest.Level(level), understudytest.Logger(verbose))
		c.SetMinInSync(1)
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
					time.Sleep(time.Duration(k) * 100 * time.Microsecond)
					c.Kill(c.Primary())
				}
				if err := testservice.Send(talk, fmt.Sprint("line", i)); err != nil {
					t.Errorf("send line %d: %v", i, err)
				}
				if _, err := testservice.Receive(talk); err != nil {
					t.Errorf("receive line %d: %v", i, err)
				}
			}
		})
		for i := 1; i <= 20; i++ {
			line, err := testservice.Receive(watch)
			if err != nil || !strings.HasPrefix(line, fmt.Sprint(i, " ")) {
				t.Fatalf("Receive() of line %d = %q, %v; want that line number as a prefix", i, line, err)
			}
		}
		wg.Wait()
		cancel()
		if _, err := testservice.Receive(watch); status.Code(err) != codes.Canceled {
			t.Errorf("canceled watch returned %v, want Canceled", err)
		}
	})
}
