package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	pb "github.com/understudy-rpc/understudy/examples/exchange/exchangepb"
)

// pythonSubscriber is relative to this package, in which the suite runs.
const pythonSubscriber = "../../../../examples/exchange/subscriber.py"

// runUntilEOF is a Python program that runs a script until stdin closes, so that a subscriber does
// not outlive an aborted run.
const runUntilEOF = `
import os, runpy, sys, threading
threading.Thread(target=lambda: (os.read(0, 1), os._exit(1)), daemon=True).start()
sys.argv.pop(0)
runpy.run_path(sys.argv[0], run_name="__main__")
`

// python returns the interpreter that exchange.suite.sh has installed, or "" under go test.
func python() string { return os.Getenv("EXCHANGE_PYTHON") }

// A tradeFeed holds what one subscriber of WatchTrades has received.
type tradeFeed struct {
	name string

	mu     sync.Mutex // guards trades
	trades []trade
}

func (f *tradeFeed) add(t *pb.Trade) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.trades = append(f.trades, newTrade(t))
}

func (f *tradeFeed) count() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return len(f.trades)
}

// A depthFeed holds what one subscriber of WatchDepth has received.
type depthFeed struct {
	name string

	mu        sync.Mutex // guards the fields below
	positions []uint64   // the last trade of each message
	last      *pb.Depth
}

func (f *depthFeed) add(d *pb.Depth) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.positions = append(f.positions, d.LastTrade)
	f.last = d
}

func (f *depthFeed) endsWith(d *pb.Depth) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return proto.Equal(f.last, d)
}

// startSubscribers starts subscribers that run until ctx is done. The Go subscribers never reopen
// their streams. Each Python subscriber starts at another replica, so the first kill hits the entry
// replica of one, while the others stay connected through the failover.
func (l *load) startSubscribers(ctx context.Context) {
	run := func(name string, subscribe func() error) {
		l.subscribing.Go(func() {
			if err := subscribe(); ctx.Err() == nil {
				l.Add(time.Now(), fmt.Errorf("%s: %w", name, err))
			}
		})
	}
	for i := range tradeSubscribers {
		f := &tradeFeed{name: fmt.Sprint("Go subscriber ", i)}
		l.tradeFeeds = append(l.tradeFeeds, f)
		run(f.name, func() error { return l.watchTrades(ctx, f) })
	}
	for i := range depthSubscribers {
		f := &depthFeed{name: fmt.Sprint("depth subscriber ", i)}
		l.depthFeeds = append(l.depthFeeds, f)
		run(f.name, func() error { return l.watchDepth(ctx, f) })
	}
	if python() == "" {
		return
	}
	for i := range l.addrs {
		f := &tradeFeed{name: fmt.Sprint("Python subscriber ", i)}
		l.tradeFeeds = append(l.tradeFeeds, f)
		run(f.name, func() error { return l.watchWithPython(ctx, slices.Concat(l.addrs[i:], l.addrs[:i]), f) })
	}
}

func (l *load) watchTrades(ctx context.Context, f *tradeFeed) error {
	stream, err := l.client.WatchTrades(ctx, &pb.WatchTradesRequest{Symbol: symbol})
	if err != nil {
		return err
	}
	for {
		t, err := stream.Recv()
		if err != nil {
			return err
		}
		f.add(t)
	}
}

func (l *load) watchDepth(ctx context.Context, f *depthFeed) error {
	stream, err := l.client.WatchDepth(ctx, &pb.DepthRequest{Symbol: symbol})
	if err != nil {
		return err
	}
	for {
		d, err := stream.Recv()
		if err != nil {
			return err
		}
		f.add(d)
	}
}

// resumption matches the line with which the Python subscriber reopens at a position other than 0.
var resumption = regexp.MustCompile(`reopening after trade [1-9]`)

func (l *load) watchWithPython(ctx context.Context, addrs []string, f *tradeFeed) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	cmd := exec.CommandContext(ctx, python(), "-c", runUntilEOF, pythonSubscriber, strings.Join(addrs, ","), symbol)
	var log strings.Builder
	cmd.Stderr = &log
	if _, err := cmd.StdinPipe(); err != nil { // Wait closes it
		return err
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	for lines := bufio.NewScanner(out); lines.Scan(); {
		t := new(pb.Trade)
		if err = protojson.Unmarshal(lines.Bytes(), t); err != nil {
			break
		}
		f.add(t)
	}
	cancel()
	err = errors.Join(err, cmd.Wait())
	l.resumed.Add(int64(len(resumption.FindAllString(log.String(), -1))))
	return fmt.Errorf("the process has ended: %w\n%s", err, &log)
}

// checkCaughtUp returns nil if every feed has reached the current state. The traders must have
// stopped.
func (l *load) checkCaughtUp() error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	depth, err := l.client.GetDepth(ctx, &pb.DepthRequest{Symbol: symbol})
	if err != nil {
		return fmt.Errorf("read the final depth: %w", err)
	}
	for _, f := range l.depthFeeds {
		if !f.endsWith(depth) {
			return fmt.Errorf("%s has not reached the final depth", f.name)
		}
	}
	for _, f := range l.tradeFeeds {
		if f.count() < len(l.observed.Trades) {
			return fmt.Errorf("%s has not reached the last trade", f.name)
		}
	}
	return nil
}
