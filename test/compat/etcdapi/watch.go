package etcdapi

import (
	"context"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy"
)

const (
	// notifyInterval is how long a stream is silent before it sends progress notifications.
	notifyInterval = 5 * time.Second

	// maxStepBytes limits the history that one step reads, so that a watcher which starts far back
	// does not load it all. A step finishes its last revision, because a revision is never split.
	maxStepBytes = 128 << 10

	// noWatchID marks a response that concerns no single watcher.
	noWatchID = -1
)

type watchService struct {
	pb.UnimplementedWatchServer
}

// Watch is a read-only stream. Its client adds and removes watchers while it receives their events.
// A failover ends the call, and the client then creates each watcher again at its next revision.
func (watchService) Watch(stream pb.Watch_WatchServer) error {
	ctx := stream.Context()
	requests := make(chan *pb.WatchRequest, 1)
	understudy.Go(ctx, func(ctx context.Context) { receive(ctx, stream, requests) })

	w := newWatchers()
	for {
		err := understudy.Wait(ctx, notifyInterval, func() bool {
			if len(requests) > 0 {
				w.handle(ctx, <-requests)
			}
			more := w.step(ctx)
			return more || len(w.responses) > 0
		})
		if errors.Is(err, understudy.ErrTimeout) {
			w.notifyProgress()
		} else if err != nil {
			return err
		}

		for _, resp := range w.responses {
			if err := stream.Send(resp); err != nil {
				return err
			}
		}
		w.responses = nil
	}
}

func receive(ctx context.Context, stream pb.Watch_WatchServer, requests chan<- *pb.WatchRequest) {
	for {
		req, err := stream.Recv()
		if err != nil {
			return // after io.EOF the watchers continue, and any other error also ends Wait
		}

		select {
		case requests <- req:
		case <-ctx.Done():
			return
		}
	}
}

// watchers holds the variables of one Watch call. They exist only at the primary.
type watchers struct {
	byID   map[int64]*watcher
	nextID int64

	revision          int64 // the store's revision when Wait last evaluated its condition
	progressRequested bool
	responses         []*pb.WatchResponse // not yet sent
}

// A watcher follows one range of keys.
type watcher struct {
	req      *pb.WatchCreateRequest
	keys     keyRange
	position int64 // the watcher needs the revisions after this one
}

func newWatchers() *watchers {
	return &watchers{byID: make(map[int64]*watcher)}
}

func (w *watchers) respond(resp *pb.WatchResponse) {
	resp.Header = headerAt(w.revision)
	w.responses = append(w.responses, resp)
}

func (w *watchers) handle(ctx context.Context, req *pb.WatchRequest) {
	w.revision = newestRevision(ctx)

	switch {
	case req.GetCreateRequest() != nil:
		w.create(req.GetCreateRequest())
	case req.GetCancelRequest() != nil:
		w.cancel(req.GetCancelRequest().WatchId)
	case req.GetProgressRequest() != nil:
		w.progressRequested = true
	}
}

func (w *watchers) create(req *pb.WatchCreateRequest) {
	keys := keyRange{req.Key, req.RangeEnd}
	if !keys.contains(req.Key) {
		w.refuse("mvcc: watcher range is empty")
		return
	}

	id := req.WatchId
	if id == 0 {
		id = w.allocateID()
	}
	if w.byID[id] != nil {
		w.refuse("mvcc: duplicate watch ID provided on the WatchStream")
		return
	}

	position := w.revision
	if req.StartRevision > 0 {
		position = req.StartRevision - 1
	}
	w.byID[id] = &watcher{req: req, keys: keys, position: position}
	w.respond(&pb.WatchResponse{WatchId: id, Created: true})
}

func (w *watchers) allocateID() int64 {
	for {
		id := w.nextID
		w.nextID++
		if w.byID[id] == nil {
			return id
		}
	}
}

func (w *watchers) refuse(reason string) {
	w.respond(&pb.WatchResponse{WatchId: noWatchID, Created: true, Canceled: true, CancelReason: reason})
}

func (w *watchers) cancel(id int64) {
	if w.byID[id] != nil {
		delete(w.byID, id)
		w.respond(&pb.WatchResponse{WatchId: id, Canceled: true})
	}
}

// step queues the events of the next revisions, and reports whether more revisions remain.
func (w *watchers) step(ctx context.Context) (more bool) {
	w.revision = newestRevision(ctx)
	w.cancelCompacted(loadRevision(ctx, compactedRow))

	position := w.revision
	for _, watcher := range w.byID {
		position = min(position, watcher.position)
	}

	events := make(map[int64][]*mvccpb.Event)
	for size := 0; position < w.revision && size < maxStepBytes; {
		position++
		for _, version := range versions.Scan(ctx, understudy.Key(position)) {
			size += proto.Size(version)
			for id, watcher := range w.byID {
				if event := watcher.eventFor(ctx, version); event != nil {
					events[id] = append(events[id], event)
					size += proto.Size(event.PrevKv)
				}
			}
		}
	}

	allCurrent := true
	for id, watcher := range w.byID {
		if len(events[id]) > 0 {
			w.respond(&pb.WatchResponse{WatchId: id, Events: events[id]})
		}
		watcher.position = max(watcher.position, position)
		allCurrent = allCurrent && watcher.position == w.revision
	}

	// The client resumes every watcher after the revision of this response. A watcher at another
	// position would then skip events, or receive some from before its start.
	if w.progressRequested && allCurrent {
		w.progressRequested = false
		w.respond(&pb.WatchResponse{WatchId: noWatchID})
	}
	return position < w.revision
}

// cancelCompacted ends the watchers that would otherwise skip pruned events.
func (w *watchers) cancelCompacted(compacted int64) {
	for id, watcher := range w.byID {
		if watcher.position+1 < compacted {
			delete(w.byID, id)
			w.respond(&pb.WatchResponse{WatchId: id, Canceled: true, CompactRevision: compacted})
		}
	}
}

func (w *watchers) notifyProgress() {
	for id, watcher := range w.byID {
		if watcher.req.ProgressNotify && watcher.position == w.revision {
			w.respond(&pb.WatchResponse{WatchId: id})
		}
	}
}

// eventFor returns the event for a version, or nil if the watcher does not need it.
func (w *watcher) eventFor(ctx context.Context, version *mvccpb.KeyValue) *mvccpb.Event {
	if version.ModRevision <= w.position || !w.keys.contains(version.Key) {
		return nil
	}

	event := &mvccpb.Event{Type: mvccpb.Event_PUT, Kv: version}
	excludedBy := pb.WatchCreateRequest_NOPUT
	if isDeletion(version) {
		event.Type = mvccpb.Event_DELETE
		excludedBy = pb.WatchCreateRequest_NODELETE
	}
	if slices.Contains(w.req.Filters, excludedBy) {
		return nil
	}

	if w.req.PrevKv {
		event.PrevKv = lookUp(ctx, version.Key, version.ModRevision-1)
	}
	return event
}
