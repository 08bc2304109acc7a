package scenario

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// reconnected is what a client logs when it replaces a connection.
const reconnected = "reconnecting to a replica"

// Each method of test.Bulk answers a request with Number bytes.
const (
	bulkWrite, bulkRead        = "/test.Bulk/Write", "/test.Bulk/Read"
	bulkStream, bulkReadStream = "/test.Bulk/Stream", "/test.Bulk/ReadStream"
)

var bulkDesc = testservice.Describe("test.Bulk",
	testservice.Unary("Write", serveBulk),
	testservice.Unary("Read", serveBulk).ReadOnly(),
	feedStream("Stream", streamBulk),
	feedStream("ReadStream", streamBulk).ReadOnly())

func serveBulk(_ *feedGroup, _ context.Context, req *feedItem) (*feedItem, error) {
	return &feedItem{DefaultValue: strings.Repeat("x", int(req.Number))}, nil
}

func streamBulk(_ *feedGroup, req *feedItem, s feedServer) error {
	return s.Send(&feedItem{DefaultValue: strings.Repeat("x", int(req.Number))})
}

// bulkGroup is three replicas that run test.Bulk and test.Feed.
type bulkGroup struct {
	*feedGroup
	log *logRecorder
}

func runBulk(t *testing.T, name string, test func(*testing.T, bulkGroup), opts ...understudytest.Option) {
	t.Run(name, func(t *testing.T) {
		t.Parallel()
		synctest.Test(t, func(t *testing.T) {
			g := bulkGroup{&feedGroup{t: t}, &logRecorder{}}
			register := func(r grpc.ServiceRegistrar) {
				r.RegisterService(&feedDesc, g.feedGroup)
				r.RegisterService(&bulkDesc, g.feedGroup)
			}
			defaults := []understudytest.Option{
				understudytest.Tables(feedItems, feedCounts, feedValues), g.log.option(), bulkOptions(),
			}
			g.Cluster = understudytest.New(t, 3, register, append(defaults, opts...)...)
			g.conn = g.Dial("writer")
			g.set("warm-up", 1)
			test(t, g)
		})
	})
}

func bulkOptions(more ...replica.Option) understudytest.Option {
	return feedOptions(append(more, replica.WithKey(bulkStream, "name"))...)
}

// exchange calls a method of test.Bulk with the given sizes of the request and the response.
func (g bulkGroup) exchange(conn *grpc.ClientConn, method string, up, down int) {
	g.t.Helper()
	ctx, cancel := context.WithTimeout(g.t.Context(), time.Minute)
	defer cancel()

	req := &feedItem{Name: "k", Number: int32(down), DefaultValue: strings.Repeat("x", up)}
	resp := new(feedItem)
	var err error
	if strings.HasSuffix(method, "Stream") {
		s := g.subscribe(conn, method, req)
		context.AfterFunc(ctx, s.cancel)
		resp, err = s.receive()
		if _, end := s.receive(); !errors.Is(end, io.EOF) {
			err = end
		}
	} else {
		err = conn.Invoke(ctx, method, req, resp)
	}
	if err != nil || len(resp.DefaultValue) != down {
		g.t.Errorf("%s returned %d bytes and %v, want %d bytes", method, len(resp.DefaultValue), err, down)
	}
}

// limitReplicas sets the bandwidth of all links between replicas.
func (g bulkGroup) limitReplicas(bandwidth int) {
	for from := range 3 {
		for to := range 3 {
			if from != to {
				link := simnet.Link{From: fmt.Sprint("replica", from), To: fmt.Sprint("replica", to)}
				g.Network().SetBandwidth(link, bandwidth)
			}
		}
	}
}

// expectNoSuspicion returns a function that fails the test if any process has meanwhile treated a
// connection or a peer as failed.
func (g bulkGroup) expectNoSuspicion() (check func()) {
	before := map[string]int{}
	for _, event := range []string{
		reconnected, "session stream ended", "lost connection", "evicted", "cannot fetch", "cannot join",
		"cannot catch up",
	} {
		before[event] = len(g.log.lines(event))
	}
	return func() {
		g.t.Helper()
		for event, n := range before {
			if lines := g.log.lines(event)[n:]; len(lines) > 0 {
				g.t.Errorf("%d unexpected events, the first: %s", len(lines), lines[0])
			}
		}
	}
}

func runCopies(n int, f func(i int)) {
	var wg sync.WaitGroup
	for i := range n {
		wg.Go(func() { f(i) })
	}
	wg.Wait()
}

// A bulkDownload is some live reads of count events each, or one unary read if there are no keys.
type bulkDownload struct{ keys, count, size int }

// measure returns the time and the received bytes that a new client on host needs for d.
func (g bulkGroup) measure(
	d bulkDownload, host string, conn *grpc.ClientConn, mbit int,
) (took time.Duration, bytes int) {
	defer conn.Close()
	g.Network().SetBandwidth(simnet.Link{To: host}, mbit*simnet.Mbit)
	began := time.Now()
	if d.keys == 0 {
		g.exchange(conn, bulkRead, 0, d.size)
	}
	runCopies(d.keys, func(key int) {
		s := g.subscribe(conn, feedEvents, &feedItem{Name: fmt.Sprint(key)})
		defer s.cancel()
		for n := 1; n <= d.count; n++ {
			if item, err := s.receive(); err != nil || int(item.Number) != n {
				g.t.Errorf("%s received event %d and %v, want event %d", host, item.Number, err, n)
				return
			}
		}
	})

	for i := range 3 {
		bytes += g.Network().Bytes(simnet.Link{From: fmt.Sprint("replica", i), To: host})
	}
	return time.Since(began), bytes
}

func TestSlowLinkCostsLittleMoreThanWithAStockClient(t *testing.T) {
	t.Parallel()
	for _, d := range []bulkDownload{
		{1, 2000, 1000}, {50, 40, 10_000}, {1, 1, 800_000}, {100, 1, 200_000}, {0, 1, 800_000},
	} {
		runBulk(t, fmt.Sprintf("%+v", d), func(t *testing.T, g bulkGroup) {
			payload := strings.Repeat("x", d.size)
			for key := range d.keys {
				g.write(feedAppend, &feedItem{Name: fmt.Sprint(key), Number: int32(d.count), DefaultValue: payload})
			}

			for _, mbit := range []int{100, 5, 1} {
				host := fmt.Sprint("stock", mbit)
				stockTime, stockBytes := g.measure(d, host, g.DialStock(host, []int{1}), mbit)
				host = fmt.Sprint("library", mbit)
				took, bytes := g.measure(d, host, g.Dial(host), mbit)

				timeRatio := float64(took) / float64(stockTime)
				byteRatio := float64(bytes) / float64(stockBytes)
				t.Logf("%d Mbit/s: %.3f times the time, %.3f times the bytes", mbit, timeRatio, byteRatio)
				if max(timeRatio, byteRatio) > 1.25 {
					t.Fatal("want at most 1.25 times those of a stock client")
				}
			}
		})
	}
}

// The client's three connections share 1 Mbit/s in each direction. A busy primary multiplexes the
// unary calls with small requests.
func TestSlowLinkOfAClientCausesNoRetry(t *testing.T) {
	t.Parallel()
	cases := []struct{ copies, up, down int }{{1, 0, 400_000}, {1, 400_000, 0}, {8, 40_000, 40_000}}
	for name, load := range map[string]fakeload.Func{"quiet": fakeload.Quiet, "busy": fakeload.Busy} {
		for _, level := range []understudy.Level{understudy.Reflected, understudy.Stable} {
			runBulk(t, fmt.Sprint(name, "/", level), func(t *testing.T, g bulkGroup) {
				g.Network().SetBandwidth(simnet.Link{From: "writer"}, simnet.Mbit)
				g.Network().SetBandwidth(simnet.Link{To: "writer"}, simnet.Mbit)
				defer g.expectNoSuspicion()()

				for _, method := range []string{bulkWrite, bulkRead, bulkStream, bulkReadStream} {
					for _, c := range cases {
						g.exchange(g.conn, method, 0, 0) // obtains a grant
						before := g.Monitor("writer").Stats().Retries
						runCopies(c.copies, func(int) { g.exchange(g.conn, method, c.up, c.down) })

						allowed := 0
						if name == "busy" && c.copies > 1 { // a call that outlasts its grant becomes an RPC
							allowed = c.copies
						}
						if n := int(g.Monitor("writer").Stats().Retries - before); n > allowed {
							t.Fatalf("%s %+v: %d retries, want at most %d", method, c, n, allowed)
						}
					}
				}
			}, understudytest.Load(load), understudytest.Level(level))
		}
	}
}

// An upload that takes several seconds loses its connection. If its retry went ahead of the new
// session stream, that stream would time out, and the upload would start again and again.
func TestSlowUploadCompletesAfterAReconnection(t *testing.T) {
	t.Parallel()
	for _, sender := range []string{"writer", "replica1"} {
		for _, method := range []string{bulkWrite, bulkRead, bulkStream, bulkReadStream} {
			for name, interrupt := range map[string]func(n *simnet.Network, a, b string){
				"reset":     (*simnet.Network).Reset,
				"half-open": (*simnet.Network).HalfOpen,
			} {
				runBulk(t, fmt.Sprint(sender, method, "/", name), func(t *testing.T, g bulkGroup) {
					conn := g.conn
					if sender == "replica1" { // it forwards a stock client's calls
						conn = g.DialStock("stock", []int{1})
					}
					g.exchange(conn, method, 0, 0)

					g.Network().SetBandwidth(simnet.Link{From: sender, To: "replica0"}, simnet.Mbit)
					time.AfterFunc(time.Second, func() { interrupt(g.Network(), sender, "replica0") })
					g.exchange(conn, method, 500_000, 0)

					if lines := g.log.lines(reconnected); len(lines) > 1 {
						t.Errorf("a client reconnected %d times, want at most once", len(lines))
					}
				})
			}
		}
	}
}

// Calls wait for a new session stream only briefly, because the primary can serve them without it.
func TestStalledSessionStreamDelaysCallsBriefly(t *testing.T) {
	t.Parallel()
	var stallsNext atomic.Bool
	auth := replica.WithSessionAuth(func(ctx context.Context) error {
		if stallsNext.Swap(false) {
			<-ctx.Done()
		}
		return ctx.Err()
	})
	runBulk(t, "reset", func(t *testing.T, g bulkGroup) {
		time.Sleep(time.Second) // the backups welcome their streams
		stallsNext.Store(true)
		g.Network().Reset("writer", "replica0")

		began := time.Now()
		g.exchange(g.conn, bulkWrite, 0, 0)
		if took := time.Since(began); took > 500*time.Millisecond {
			t.Errorf("the call took %v, want at most 500ms", took)
		}
	}, bulkOptions(auth))
}

// The replies exceed the session's queue at the primary, which must not take the client for one
// that has stopped reading.
func TestSlowLinkDrainsAFullReplyQueue(t *testing.T) {
	t.Parallel()
	runBulk(t, "reads", func(t *testing.T, g bulkGroup) {
		g.exchange(g.conn, bulkRead, 0, 0)
		g.Network().SetBandwidth(simnet.Link{To: "writer"}, simnet.Mbit)
		defer g.expectNoSuspicion()()
		runCopies(2, func(int) { g.exchange(g.conn, bulkRead, 0, 3<<20) })
	}, understudytest.Load(fakeload.Busy), bulkOptions(replica.WithMemoryLimit(16<<20)))
}

// The pongs wait behind the event for longer than an unconfirmed read-only stream lasts.
func TestSlowLinkDoesNotMakeAStreamStale(t *testing.T) {
	t.Parallel()
	runBulk(t, "download", func(t *testing.T, g bulkGroup) {
		g.Network().SetBandwidth(simnet.Link{To: "writer"}, simnet.Mbit/2)
		g.exchange(g.conn, bulkReadStream, 0, 3_000_000)
	})
}

// The backups fetch the request from the primary while their own copies are still arriving.
func TestSlowLinkToABackupKeepsItsStream(t *testing.T) {
	t.Parallel()
	runBulk(t, "upload", func(t *testing.T, g bulkGroup) {
		g.Network().SetBandwidth(simnet.Link{From: "writer", To: "replica1"}, simnet.Mbit)
		g.limitReplicas(2 * simnet.Mbit)
		defer g.expectNoSuspicion()()
		g.exchange(g.conn, bulkWrite, 800_000, 0)
		time.Sleep(5 * time.Second)
	})
}

// The backup keeps detaching the session, whose requests it must fetch. Live reads wait meanwhile.
func TestSlowLinkToABackupDelaysLiveReadsBriefly(t *testing.T) {
	t.Parallel()
	runBulk(t, "uploads", func(t *testing.T, g bulkGroup) {
		g.Network().SetBandwidth(simnet.Link{From: "writer", To: "replica1"}, simnet.Mbit)
		s := g.subscribe(g.conn, feedEvents, &feedItem{Name: "k"})
		for range 20 {
			g.write(feedAppend, &feedItem{Name: "k", Number: 1, DefaultValue: strings.Repeat("x", 30_000)})
			began := time.Now()
			if _, err := s.receive(); err != nil || time.Since(began) > 1500*time.Millisecond {
				t.Fatalf("receive returned %v after %v, want an event within 1.5s", err, time.Since(began))
			}
			time.Sleep(300 * time.Millisecond)
		}
	})
}

func TestSlowLinksBetweenReplicas(t *testing.T) {
	t.Parallel()
	runBulk(t, "forwarded calls", func(t *testing.T, g bulkGroup) {
		g.limitReplicas(simnet.Mbit)
		defer g.expectNoSuspicion()()
		conn := g.DialStock("stock", []int{1})
		for _, method := range []string{bulkWrite, bulkStream} {
			g.exchange(conn, method, 600_000, 600_000)
		}
	})

	runBulk(t, "full log", func(t *testing.T, g bulkGroup) {
		g.limitReplicas(10 * simnet.Mbit)
		defer g.expectNoSuspicion()()
		for range 250 { // the primary relays them
			g.exchange(g.conn, bulkWrite, 60_000, 0)
		}
		time.Sleep(10 * time.Second)
	}, bulkOptions(replica.WithMemoryLimit(16<<20)), understudytest.Level(understudy.Reflected),
		understudytest.Load(fakeload.Busy))

	// With a journal, the joiner fetches the donor's log instead of a checkpoint.
	for _, durability := range []journal.Durability{journal.InMemory, journal.Sync} {
		runBulk(t, fmt.Sprint("join/", durability), func(t *testing.T, g bulkGroup) {
			g.Kill(2)
			g.write(feedAppend, &feedItem{Name: "k", Number: 20, DefaultValue: strings.Repeat("x", 100_000)})
			g.exchange(g.conn, bulkWrite, 2_000_000, 0)
			time.Sleep(time.Second)
			g.limitReplicas(simnet.Mbit)
			defer g.expectNoSuspicion()()

			g.Start(2)
			for began := time.Now(); !inSync(g.Cluster, "replica2"); {
				if time.Since(began) > 40*time.Second {
					t.Fatal("the replica has not joined within 40s")
				}
				g.exchange(g.conn, bulkWrite, 300_000, 0)
				time.Sleep(5 * time.Second)
			}
		}, understudytest.Journals(durability))
	}
}

// Both backups lose the primary, and ask the only client, whose pong waits behind its data.
func TestSlowLinkMakesNoFalseWitness(t *testing.T) {
	t.Parallel()
	for name, sizes := range map[string][2]int{"upload": {800_000, 0}, "download": {0, 800_000}} {
		runBulk(t, name, func(t *testing.T, g bulkGroup) {
			g.Network().SetBandwidth(simnet.Link{From: "writer"}, simnet.Mbit)
			g.Network().SetBandwidth(simnet.Link{To: "writer"}, simnet.Mbit)
			time.AfterFunc(500*time.Millisecond, func() {
				g.Network().Partition(simnet.Link{From: "replica0", To: "replica1"})
				g.Network().Partition(simnet.Link{From: "replica0", To: "replica2"})
			})
			g.exchange(g.conn, bulkRead, sizes[0], sizes[1])
			if primary := g.View().Primary.Name; primary != "replica0" {
				t.Errorf("%s has replaced a primary that was serving its client", primary)
			}
		}, bulkOptions(replica.WithMinInSync(1)))
	}
}

// A failure in the middle of a transfer is detected within the bounds of an idle, fast link: the
// failure timeout and a pre-vote for a hung primary, and four checks for a dead connection.
func TestSlowLinkDelaysNoFailureDetection(t *testing.T) {
	t.Parallel()
	for name, sizes := range map[string][2]int{"upload": {800_000, 0}, "download": {0, 800_000}} {
		for _, f := range []struct {
			name, event string
			inject      func(*simnet.Network)
			within      time.Duration
		}{
			{"hung primary", "elected", func(n *simnet.Network) { n.Pause("replica0") }, 650 * time.Millisecond},
			{"half-open", reconnected, func(n *simnet.Network) { n.HalfOpen("writer", "replica0") }, time.Second},
		} {
			runBulk(t, name+"/"+f.name, func(t *testing.T, g bulkGroup) {
				g.Network().SetBandwidth(simnet.Link{From: "writer"}, simnet.Mbit)
				g.Network().SetBandwidth(simnet.Link{To: "writer"}, simnet.Mbit)
				var call sync.WaitGroup
				call.Go(func() { g.exchange(g.conn, bulkRead, sizes[0], sizes[1]) })
				defer call.Wait()

				time.Sleep(2030 * time.Millisecond)
				before := len(g.log.lines(f.event))
				f.inject(g.Network())
				defer g.Network().Resume("replica0")
				time.Sleep(f.within)
				if len(g.log.lines(f.event)) == before {
					t.Errorf("no event %q within %v", f.event, f.within)
				}
			})
		}
	}
}
