//go:build linux

package quota

import (
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"io/fs"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/newspb"
)

var runsSizing = flag.Bool("sizing", false, "run the example of docs/operations/sizing.md")

// The example's service, and the page's answer.
const (
	sizingRows        = 1_000_000
	sizingValueBytes  = 85 // about 100 with the key and the table's name
	sizingSubscribers = 1000

	sizingContainerMiB = 1536
	sizingDiskMiB      = 2048
)

const (
	rowsPerCall    = 100
	eventsPerRound = 20
)

var articles = understudy.NewTopic[*newspb.Article]("articles", "number", 1000)

type news struct{ newspb.UnimplementedNewsServer }

func (news) Publish(ctx context.Context, a *newspb.Article) (*newspb.Article, error) {
	articles.Append(ctx, understudy.Key(a.GetChannel()), a)
	return a, nil
}

func (news) Subscribe(req *newspb.SubscribeRequest, s newspb.News_SubscribeServer) error {
	return understudy.Follow(s, func(ctx context.Context, last *newspb.Article) (*newspb.Article, error) {
		return articles.Next(ctx, understudy.Key(req.GetChannel()), last.GetNumber())
	})
}

// Each round writes every row, so that the log grows and checkpoints overlap with writes.
func TestSizingExample(t *testing.T) {
	if !*runsSizing {
		t.Skip("takes minutes: run make suite NAME=sizing")
	}
	g := startGroup(t, true, sizingContainerMiB)
	stopWatchingDisks := g.watchDisks()
	victims := []int{1, 0} // a backup, then the primary
	awaitSubscribers := g.subscribe((1 + len(victims)) * eventsPerRound)

	g.writeAllRows()
	for _, offset := range victims {
		i := (g.awaitReady() + offset) % len(g.peers)
		g.kill[i]()
		g.start(i)
		g.writeAllRows()
	}
	awaitSubscribers()

	state := g.status(g.awaitReady()).GetState()
	diskMiB := stopWatchingDisks() >> 20
	if diskMiB > sizingDiskMiB {
		t.Errorf("a journal has grown to %d MiB, want at most %d", diskMiB, sizingDiskMiB)
	}
	t.Logf("state_mib=%d quota_mib=%d peak_memory_mib=%d peak_disk_mib=%d", state.GetBytes()>>20,
		state.GetQuota()>>20, g.peakMiB.Load(), diskMiB)
}

// writeAllRows gives every row a random value, and publishes eventsPerRound events meanwhile.
func (g *group) writeAllRows() {
	const calls = sizingRows / rowsPerCall
	var next atomic.Int64
	var writers sync.WaitGroup
	for range 4 {
		writers.Go(func() {
			for key := next.Add(1); key <= calls && !g.t.Failed(); key = next.Add(1) {
				err := g.call(put, key, randomValues())
				if err == nil && key%(calls/eventsPerRound) == 0 {
					_, err = newspb.NewNewsClient(g.conn).Publish(g.t.Context(), &newspb.Article{Channel: "all"})
				}
				if err != nil {
					g.t.Error(err)
				}
			}
		})
	}

	writers.Wait()
	if g.t.Failed() {
		g.t.FailNow()
	}
}

func randomValues() []string {
	values := make([]string, rowsPerCall)
	for i := range values {
		var value strings.Builder
		for value.Len() < sizingValueBytes {
			value.WriteString(rand.Text())
		}
		values[i] = value.String()[:sizingValueBytes]
	}
	return values
}

// subscribe opens the subscriptions, on ten connections. The result checks that each receives the
// given number of events.
func (g *group) subscribe(events int) (await func()) {
	const connections = 10
	ctx, cancel := context.WithTimeout(g.t.Context(), 8*time.Minute)
	g.t.Cleanup(cancel)

	results := make(chan error, sizingSubscribers)
	for range connections {
		client := newspb.NewNewsClient(g.launcher.Dial("blobs"))
		for range sizingSubscribers / connections {
			go func() { results <- receiveEvents(ctx, client, events) }()
		}
	}

	return func() {
		for range sizingSubscribers {
			g.check(<-results)
		}
	}
}

func receiveEvents(ctx context.Context, client newspb.NewsClient, events int) error {
	stream, err := client.Subscribe(ctx, &newspb.SubscribeRequest{Channel: "all"})
	if err != nil {
		return err
	}

	var last uint64
	for range events {
		a, err := stream.Recv()
		if err != nil {
			return err
		}
		if a.GetNumber() <= last {
			return fmt.Errorf("received event %d after %d", a.GetNumber(), last)
		}
		last = a.GetNumber()
	}
	return nil
}

// watchDisks samples the journals' sizes until stop is called, which returns the largest in bytes.
func (g *group) watchDisks() (stop func() int64) {
	ctx, cancel := context.WithCancel(g.t.Context())
	var peak int64
	var watching sync.WaitGroup
	watching.Go(func() {
		for tick := time.Tick(100 * time.Millisecond); ctx.Err() == nil; <-tick {
			for i := range g.peers {
				peak = max(peak, directorySize(filepath.Join(g.dir, fmt.Sprint("r", i))))
			}
		}
	})

	return func() int64 {
		cancel()
		watching.Wait()
		return peak
	}
}

// directorySize ignores errors, because the replica deletes files during the walk.
func directorySize(dir string) (size int64) {
	_ = filepath.Walk(dir, func(_ string, info fs.FileInfo, err error) error {
		if err == nil {
			size += info.Size()
		}
		return nil
	})
	return size
}
