package kubernetes

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"time"

	"k8s.io/apimachinery/pkg/util/wait"
	"k8s.io/apimachinery/pkg/watch"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/logs"
)

// watchTimeout is the minimum lifetime of a watch request. It limits the effect of a watch that has
// stalled on a healthy connection.
const watchTimeout = 2 * time.Minute

// Watch implements election.Backend. It starts a goroutine that passes each version of the group's
// ConfigMap to send, restarts the watch request whenever that ends, and calls done after ctx ends.
func (g *group) Watch(ctx context.Context, send func(election.Contents), done func()) {
	w := &watcher{g: g, deliver: send}
	go func() {
		defer done()
		if g.invalid != nil { // the group's name is invalid, so there is nothing to watch
			<-ctx.Done()
			return
		}

		// Kubernetes expires no registration, so the replicas monitor each other. One that has not
		// registered yet must do so too, because it may be waiting for dead ones to expire.
		if g.replica {
			defer g.startMonitor("")()
		}

		for delay := newBackoff(); ctx.Err() == nil; {
			start := time.Now()
			err := w.watch(ctx)

			// Report only the first failure until a record arrives again.
			if err != nil && ctx.Err() == nil && !w.failing {
				w.failing = true
				g.log.During(logs.Outage).Warn("Kubernetes watch failed; restarting", "err", err)
				send(election.Contents{Err: err})
			}

			// Back off only while the requests end at once.
			if time.Since(start) > time.Second {
				delay = newBackoff()
			}
			delay.pause(ctx, err)
		}
	}()
}

// A watcher is the state of one Watch call, owned by its goroutine.
type watcher struct {
	g       *group
	deliver func(election.Contents)
	last    *contents // the last that were sent
	failing bool      // a failure was logged, and no record has been received since
}

// watch runs one watch request. It starts wherever the API server's cache is. Resuming from an idle
// object's resourceVersion fails with 410 Gone after the server restarts, and a watch without one
// fails if the server's etcd cannot report progress.
func (w *watcher) watch(parent context.Context) error {
	ctx, cancel := context.WithTimeout(parent, wait.Jitter(watchTimeout, 1))
	defer cancel()
	body, err := w.g.store.request(http.MethodGet, configMaps).Param("watch", "true").
		Param("resourceVersion", "0").Param("fieldSelector", "metadata.name="+w.g.object).Stream(ctx)
	if err != nil {
		return err
	}
	defer body.Close()
	// The cache may be behind, and no event reports a ConfigMap that does not exist. Read it now
	// that no change can be missed.
	if err := w.refresh(ctx); err != nil {
		return err
	}
	events := bufio.NewScanner(body)
	events.Buffer(nil, maxResponse)
	for events.Scan() && ctx.Err() == nil {
		if err := w.handle(ctx, events.Bytes()); err != nil && ctx.Err() == nil {
			return err
		}
	}
	if ctx.Err() != nil {
		return nil
	}
	return events.Err()
}

// handle processes one JSON event of the watch on the group's ConfigMap, and delivers the new
// contents. If it cannot rely on the event, it calls refresh, which reads the ConfigMap instead.
func (w *watcher) handle(ctx context.Context, line []byte) error {
	var event struct {
		Type   watch.EventType `json:"type"`
		Object configMap       `json:"object"`
	}
	if err := json.Unmarshal(line, &event); err != nil {
		return err
	}
	if event.Type == watch.Error {
		return fmt.Errorf("error event: %.500s", line)
	}

	// A malformed or deleted object has no usable contents. Before the first delivery (w.last),
	// there is nothing to compare the event with.
	r, err := w.g.decode(event.Object)
	if err != nil || event.Type == watch.Deleted || w.last == nil {
		return w.refresh(ctx)
	}

	// Events come from the API server's cache, which can lag behind an earlier read. Only a read
	// shows whether the ConfigMap was really rolled back or re-created.
	if r.revision < w.last.revision || r.object.UID != w.last.object.UID {
		return w.refresh(ctx)
	}

	w.send(r)
	return nil
}

// refresh reads the record and sends it. If it is malformed, the watch waits for the next change.
func (w *watcher) refresh(ctx context.Context) error {
	r, err := w.g.load(ctx)
	if bad, ok := errors.AsType[*election.MalformedError](err); ok {
		w.g.log.Warn("ignoring malformed ConfigMap key", "key", bad.Key, "err", bad.Reason)
		return nil
	}
	if err == nil {
		w.send(r)
	}
	return err
}

func (w *watcher) send(c *contents) {
	w.last = c
	w.failing = false
	w.deliver(c.export())
}
