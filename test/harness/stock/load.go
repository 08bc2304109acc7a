package stock

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/stock/logpb"
)

const (
	// Each client starts a write at this interval, unless it has maxOpenWrites.
	writeInterval = 20 * time.Millisecond
	maxOpenWrites = 32

	takeWaitMs = 500
)

// LoadConfig has the numbers of subscribers and workers in each client.
type LoadConfig struct{ Subscribers, Workers int }

// A Load makes clients write, subscribe and take jobs, and records what they observe. A client can
// be part of only one Load. Its methods must be called from one goroutine.
type Load struct {
	group   *Group
	config  LoadConfig
	clients []*Client

	stopWriting, stopReading context.CancelFunc
	writers, readers         sync.WaitGroup

	mu     sync.Mutex // guards the fields below
	writes []write
	jobs   []Reply
	errs   []error
}

// A write is an acknowledged call of Append.
type write struct {
	client     *Client
	reply      Reply
	start, end time.Time
}

// StartLoad starts a load on connected clients. It ends with Finish, or with ctx.
func (g *Group) StartLoad(ctx context.Context, config LoadConfig, clients ...*Client) *Load {
	writing, stopWriting := context.WithCancel(ctx)
	reading, stopReading := context.WithCancel(ctx)
	l := &Load{group: g, config: config, clients: clients, stopWriting: stopWriting, stopReading: stopReading}

	for _, c := range clients {
		for range config.Subscribers {
			subscribe := Command{Do: DoSubscribe, Subscriber: c.newFeed()}
			l.readers.Go(func() {
				if _, err := c.Do(reading, subscribe); reading.Err() == nil {
					l.fail(fmt.Errorf("%s: the subscription has ended: %w", c.Name, err))
				}
			})
		}
		for range config.Workers {
			l.readers.Go(func() { l.takeJobs(reading, c) })
		}
		l.writers.Go(func() { l.startWrites(ctx, writing.Done(), c) })
	}
	return l
}

// startWrites starts writes until stop is closed. They do not wait for each other, so that one that
// hangs does not hide what happens to later ones.
func (l *Load) startWrites(ctx context.Context, stop <-chan struct{}, c *Client) {
	ticker := time.NewTicker(writeInterval)
	defer ticker.Stop()
	open := make(chan struct{}, maxOpenWrites)

	for {
		select {
		case <-stop:
			return
		case <-ticker.C:
		}

		select {
		case open <- struct{}{}:
			l.writers.Go(func() {
				l.write(ctx, c)
				<-open
			})
		default:
		}
	}
}

func (l *Load) write(ctx context.Context, c *Client) {
	start := time.Now()
	reply, err := c.Append(ctx)
	if err != nil {
		l.fail(fmt.Errorf("%s: a write has failed: %w", c.Name, err))
		return
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	l.writes = append(l.writes, write{c, reply, start, time.Now()})
}

func (l *Load) takeJobs(ctx context.Context, c *Client) {
	for {
		job, err := c.Do(ctx, Command{Do: DoTake, WaitMs: takeWaitMs, Code: codes.NotFound})
		if err != nil {
			if ctx.Err() == nil {
				l.fail(fmt.Errorf("%s: a worker has failed: %w", c.Name, err))
			}
			return
		}

		l.mu.Lock()
		l.jobs = append(l.jobs, job)
		l.mu.Unlock()
	}
}

func (l *Load) fail(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.errs = append(l.errs, err)
}

// observed returns what the clients have reported so far, and the first errors.
func (l *Load) observed() (writes []write, jobs []Reply, _ error) {
	const maxErrors = 10

	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clip(l.writes), slices.Clip(l.jobs), errors.Join(l.errs[:min(len(l.errs), maxErrors)]...)
}

// AwaitProgress waits until each client has completed several new writes, and each subscriber has
// received them.
func (l *Load) AwaitProgress(ctx context.Context) error {
	const minWrites = 10

	since := time.Now()
	var newest uint64
	err := process.Poll(ctx, stepTimeout, func() error {
		writes, _, _ := l.observed()
		counts := map[*Client]int{}
		for _, w := range writes {
			if w.start.After(since) {
				counts[w.client]++
				newest = max(newest, w.reply.Number)
			}
		}

		for _, c := range l.clients {
			if counts[c] < minWrites {
				return fmt.Errorf("%s completes no writes", c.Name)
			}
		}
		return nil
	})
	if err == nil {
		err = l.awaitSubscribers(ctx, newest)
	}

	_, _, failures := l.observed()
	return errors.Join(err, failures)
}

// awaitSubscribers waits until each subscriber has received an entry. It fails for one that has
// stopped, but not for a slow one: grpcio hands a stream one message at a time, in turn with all
// open calls, so on a busy machine the writers leave a Python subscriber far behind.
func (l *Load) awaitSubscribers(ctx context.Context, number uint64) error {
	for {
		var last feedRecord // of the first subscriber that is behind
		err := process.Poll(ctx, stepTimeout, func() error {
			for _, c := range l.clients {
				for _, feed := range c.allFeeds() {
					last = feedRecord{}
					if len(feed) > 0 {
						last = feed[len(feed)-1]
					}
					if last.number < number {
						return fmt.Errorf("a subscriber of %s stops at entry %d of %d", c.Name, last.number, number)
					}
				}
			}
			return nil
		})

		hasStopped := time.Since(last.at) >= stepTimeout
		if err == nil || hasStopped || ctx.Err() != nil {
			return err
		}
	}
}

// Delays is what a client has observed in a period.
type Delays struct {
	SlowestWrite time.Duration
	// Staleness is the longest time in which one of the subscribers has received nothing.
	Staleness time.Duration
}

// Delays returns the delays that have ended after since.
func (l *Load) Delays(c *Client, since time.Time) (d Delays) {
	writes, _, _ := l.observed()
	for _, w := range writes {
		if w.client == c && w.end.After(since) {
			d.SlowestWrite = max(d.SlowestWrite, w.end.Sub(w.start))
		}
	}

	for _, feed := range c.allFeeds() {
		for i := 1; i < len(feed); i++ {
			if feed[i].at.After(since) {
				d.Staleness = max(d.Staleness, feed[i].at.Sub(feed[i-1].at))
			}
		}
	}
	return d
}

// Finish lets the open writes end, and compares all that the clients have observed with the log,
// which it reads at a running replica. It returns the number of writes. It fails if a call has
// failed, or if a write, a job or a subscriber's entry was lost or repeated.
func (l *Load) Finish(ctx context.Context, replica int) (int, error) {
	defer l.readers.Wait()
	defer l.stopReading()
	l.stopWriting()
	l.writers.Wait()

	log, err := l.group.ReadLog(ctx, replica)
	if err != nil {
		return 0, err
	}
	subscribersErr := l.awaitSubscribers(ctx, uint64(len(log)))

	h := history{log: log, hasWorkers: l.config.Workers > 0}
	_ = process.Poll(ctx, stepTimeout, func() error { // check reports the missing jobs
		if _, jobs, _ := l.observed(); h.hasWorkers && len(jobs) < len(log) {
			return errors.New("the workers are behind")
		}
		return nil
	})

	writes, jobs, failures := l.observed()
	h.jobs = jobs
	for _, w := range writes {
		h.acknowledged = append(h.acknowledged, w.reply)
	}
	for _, c := range l.clients {
		h.feeds = append(h.feeds, c.allFeeds()...)
	}
	return len(writes), errors.Join(failures, subscribersErr, h.check())
}

// ReadLog returns the text of each entry, which it reads at a replica with plain grpc-go. To find
// the end, it appends one more entry, which is part of the result.
func (g *Group) ReadLog(ctx context.Context, replica int) (texts []string, _ error) {
	ctx, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()

	config, err := ReadTLS(filepath.Join(g.config.Dir, clientTLS), g.config.Service)
	if err != nil {
		return nil, err
	}
	conn, err := grpc.NewClient(g.addrs[replica], grpc.WithTransportCredentials(credentials.NewTLS(config)))
	if err != nil {
		return nil, err
	}
	defer conn.Close()

	client := logpb.NewLogClient(conn)
	last, err := client.Append(ctx, &logpb.AppendRequest{Text: "read at " + time.Now().String()})
	if err != nil {
		return nil, err
	}
	stream, err := client.Subscribe(ctx, new(logpb.SubscribeRequest))
	if err != nil {
		return nil, err
	}

	for uint64(len(texts)) < last.GetNumber() {
		entry, err := stream.Recv()
		if err != nil {
			return nil, err
		}
		texts = append(texts, entry.GetText())
	}
	return texts, nil
}
