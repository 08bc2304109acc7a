package election

import (
	"context"
	"errors"
	"maps"
	"reflect"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/understudy-rpc/understudy/internal/logs"
)

// defaultRelistInterval is how often Watch rereads the group even without an error. An etcd watch
// stalls silently on a half-open connection, or if the store is restored to an earlier revision.
const defaultRelistInterval = 5 * time.Second

// Timeouts for one attempt to list the group and to create an etcd watch.
const (
	listTimeout  = 5 * time.Second
	watchTimeout = time.Second
)

func (e *etcd) Watch(ctx context.Context, send func(Contents), done func()) {
	go func() {
		defer done()
		(&watcher{e, send}).run(ctx)
	}()
}

// A watcher implements one Watch call, in one goroutine.
type watcher struct {
	e       *etcd
	deliver func(Contents)
}

// run lists and watches until ctx ends. It blocks on etcd only.
func (w *watcher) run(ctx context.Context) {
	// No retry can repair an invalid group name or prefix. Such a watch sends nothing, but like any
	// other it ends only with ctx.
	if w.e.invalid != nil {
		w.e.log.Error("cannot watch group", "err", w.e.invalid)
		<-ctx.Done()
		return
	}
	for delays := retryDelays(); ctx.Err() == nil; {
		all, revision, err := w.list(ctx)
		if err == nil {
			w.send(all, revision)
			// follow returns nil when it is time to list again. An etcd learner refuses a watch, so
			// skipLearners tries another member at once.
			if err = skipLearners(func() error { return w.follow(ctx, all, &revision) }); err == nil {
				delays.Reset()
			}
		}
		if err != nil && ctx.Err() == nil {
			// During keeps this warning in the replica's status only while the outage lasts.
			w.e.log.During(logs.Outage).Warn("etcd watch failed; retrying", "err", err)
			// Tell the caller that its last state of the group may be outdated.
			w.deliver(Contents{Err: err})
			awaitRetry(ctx, delays)
		}
	}
}

func (w *watcher) list(ctx context.Context) (entries, int64, error) {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	return w.e.list(ctx, w.get, false)
}

// get is like etcd.get, but hedges only while no other watch of the etcd client does. Every replica
// watches every shard, so the hedges of all watches would keep a slow etcd overloaded until the
// leases expire. If only one member hangs, a hedge succeeds at once, and the next watch can follow.
func (w *watcher) get(ctx context.Context, key string, opts ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	isHedging := false
	mayHedge := func() bool {
		isHedging = isHedging || w.e.watchHedging.TryLock()
		return isHedging
	}
	defer func() {
		if isHedging {
			w.e.watchHedging.Unlock()
		}
	}()

	resp, _, err := hedge(ctx, &w.e.latency, mayHedge, func(ctx context.Context) (*clientv3.GetResponse, error) {
		return w.e.client().Get(ctx, key, opts...)
	}, classifyIdempotent)
	return resp, err
}

// follow watches the group's keys in etcd. all holds those keys as listed at revision; follow
// applies every change to both, and sends the resulting states. After w.e.relist it returns nil, so
// that the caller lists the keys again, because a watch can stall without an error.
func (w *watcher) follow(ctx context.Context, all entries, revision *int64) error {
	round, cancel := context.WithTimeout(clientv3.WithRequireLeader(ctx), w.e.relist)
	defer cancel()

	// A new Watcher opens a new stream, which moves the watch off a hung etcd member.
	client := w.e.client()
	watcher := clientv3.NewWatcher(client)
	defer watcher.Close()
	if own := client.Watcher; reflect.TypeOf(own) != reflect.TypeOf(watcher) {
		watcher = own // do not bypass a wrapper, such as that of etcd's namespace package
	}

	createTimer := time.AfterFunc(watchTimeout, cancel) // Watch blocks until etcd has created the watch
	watch := watcher.Watch(round, w.e.keys.record(), clientv3.WithRange(w.e.keys.end()),
		clientv3.WithRev(*revision+1), clientv3.WithPrevKV())
	if !createTimer.Stop() {
		return errWatchTimeout
	}

	for {
		select {
		case <-round.Done():
			return nil
		case resp, ok := <-watch:
			if !ok && round.Err() != nil {
				return nil
			}
			if !ok {
				return errWatchClosed
			}
			if err := resp.Err(); err != nil {
				return err
			}
			if len(resp.Events) == 0 {
				continue
			}

			// A response contains only complete revisions, so the resulting view is consistent.
			for _, event := range resp.Events {
				*revision = event.Kv.ModRevision
				key := string(event.Kv.Key)
				switch relevant := w.e.keys.isRelevant(key); {
				case relevant && !w.e.keys.matchPrevious(all, event):
					// The event's previous value is not the one in all. The client has silently
					// resumed the watch on a replaced store, and mixing the two would produce a
					// state that never existed.
					return errStoreReplaced
				case event.Type == clientv3.EventTypeDelete:
					delete(all, key)
				case relevant:
					all[key] = w.e.keys.newEntry(event.Kv)
				}
			}

			if len(all) > maxKeys {
				return w.e.tooManyKeysError()
			}
			w.send(all, *revision)
		}
	}
}

// matchPrevious reports whether the event's previous value matches the cached entry. If the store
// is replaced, the etcd client silently resumes the watch on the new one. Applying those events to
// the old listing would produce a state that never existed.
func (k keys) matchPrevious(all entries, event *clientv3.Event) bool {
	known, ok := all[string(event.Kv.Key)]
	if event.PrevKv == nil {
		return !ok
	}
	prev := k.newEntry(event.PrevKv)
	return ok && known.mod == prev.mod && known.value == prev.value
}

var (
	errWatchClosed   = errors.New("the watch was closed")
	errWatchTimeout  = errors.New("timed out creating the watch")
	errStoreReplaced = errors.New("watch event does not match the listed state; etcd may have been replaced")
)

// send decodes and delivers a copy of all, unless the record is malformed.
func (w *watcher) send(all entries, revision int64) {
	c, err := w.e.decode(maps.Clone(all), revision)
	if err != nil {
		w.e.log.Error("cannot decode group record in etcd", "err", err)
		return
	}
	w.deliver(c)
}
