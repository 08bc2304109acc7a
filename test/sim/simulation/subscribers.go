package simulation

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/transport"
)

// Subscription records one live read as its subscriber observed it.
type Subscription struct {
	Cursor
	From         Seen   // the event from which Token comes
	FromEffect   string // the Effect of that event
	ID           string
	Method       string
	Host         string
	Stable       bool
	Began, Ended time.Duration
	WaitingSince time.Duration    // when the last Recv began; 0 if there was none
	Updates      []ReceivedUpdate // the last one may come from the details of Err
	Err          error

	// IsShared selects Topic.Follow, and requires a Token. It sends bare events, so the State
	// of an update is the one that its event has produced, and it has no Value.
	IsShared bool
}

func (s Subscription) String() string {
	return fmt.Sprintf("%s %s of %s cell=%d after=%d stable=%v shared=%v [%v, %v], %d updates → %v",
		s.Method, s.ID, s.Host, s.Cell, s.After, s.Stable, s.IsShared, s.Began, s.Ended, len(s.Updates), s.Err)
}

func (s Subscription) reportsPromotion() bool {
	return status.Code(s.Err) == codes.DataLoss && strings.Contains(s.Err.Error(), "has promoted")
}

// describesSnapshot reports whether the State and the Value of u are those of its snapshot.
func (s Subscription) describesSnapshot(u ReceivedUpdate) bool {
	return !s.IsShared || u.Range.Reason != ""
}

// ReceivedUpdate is an Update and the time at which Recv returned it.
type ReceivedUpdate struct {
	Update
	At           time.Duration
	WaitingSince time.Duration // when that Recv began
	Range        keptRange     // zero unless the update comes from an OutOfRange status

	Copies, MinCopies int // as in Call, for the last entry of State
}

// keptRange holds the ErrorInfo of an OutOfRange status.
type keptRange struct {
	Reason      string
	First, Last int
}

// subscriber follows one cell. It opens a new subscription at its position whenever one ends.
type subscriber struct {
	r      *run
	d      rng
	id     string
	client *client // nil for a stock client
	method string
	cell   int

	// position is the number of the last event, or the length of the ledger in the last value.
	position atomic.Int64
	// last is the event at that position, or zero if the subscriber has moved there by itself.
	last Update
}

// subscribers is the workload of a plan with Subscribers.
type subscribers struct {
	r      *run
	all    []*subscriber
	cancel func()
	done   sync.WaitGroup
}

// startSubscribers gives each client, and the stock client, a subscriber of each kind. They follow
// their cells through upgrades and disasters, until finish is called. Until stop is closed, they
// also read slowly, cancel subscriptions and jump to other positions. The result is nil unless the
// plan has Subscribers.
func (r *run) startSubscribers(stop <-chan struct{}) *subscribers {
	if r.plan.Subscribers == nil {
		return nil
	}
	ctx, cancel := context.WithCancel(r.ctx)
	w := &subscribers{r: r, cancel: cancel}
	for i := range 2 * (len(r.clients) + boolToInt(r.plan.Stock)) {
		d := newRNG(r.plan.Seed, uint64(5210+i))
		s := &subscriber{r: r, d: d, id: fmt.Sprint("sub", i), method: []string{everyEvent, latestValue}[i%2],
			cell: oneOf(d, 0, 0, 1, 2, 3)}
		if r.plan.Subscribers.Broadcast && s.method == everyEvent {
			s.cell = 0
		}
		if i/2 < len(r.clients) {
			s.client = r.clients[i/2]
		}
		w.all = append(w.all, s)
		w.done.Go(func() { s.run(ctx, stop) })
	}
	r.group.Go(w.done.Wait)
	return w
}

func (s *subscriber) run(ctx context.Context, stop <-chan struct{}) {
	r := s.r
	var conn *grpc.ClientConn
	host := stockHost
	if s.client == nil {
		conn = r.dialStock(s.d)
		defer conn.Close()
	}
	wasOutOfRange := false
	for k := 0; ctx.Err() == nil; k++ {
		// Expired events can leave hundreds of gaps, and each ends a subscription. With a backoff
		// after each, the subscriber's own pauses would exceed recoveryTimeout.
		backoff := s.d.between(time.Millisecond, retryInterval)
		if wasOutOfRange && isClosed(stop) {
			backoff = min(backoff, retryInterval/20)
		}
		if !r.clients[0].pause(backoff, ctx.Done()) {
			return
		}
		if s.client != nil {
			conn, host, _ = s.client.current(ctx.Done())
			if conn == nil {
				return
			}
		}
		sub := Subscription{Cursor: Cursor{Cell: s.cell}, ID: fmt.Sprint(s.id, ".", k), Method: s.method, Host: host,
			Stable: s.client == nil || r.plan.Level == understudy.Stable || s.d.percent(r.plan.StablePct)}
		lifetime := time.Hour
		if !isClosed(stop) && s.d.percent(60) {
			lifetime = s.d.between(time.Millisecond, time.Second)
		}
		if s.method == everyEvent {
			sub.After = s.chooseStart(stop)
			sub.Token = s.last.Token
			sub.From = s.last.Event
			sub.FromEffect = s.last.Effect
			sub.IsShared = r.plan.Subscribers.Broadcast && sub.Token != 0
			if r.plan.Subscribers.Broadcast && !sub.IsShared && !isClosed(stop) {
				lifetime = min(lifetime, 200*time.Millisecond) // so that it soon returns with a token
			}
		}
		open, cancel := context.WithTimeout(ctx, lifetime)
		sub.Began = r.elapsed()
		sub.Err = s.follow(open, conn, &sub, stop)
		sub.Ended = r.elapsed()
		cancel()
		wasOutOfRange = status.Code(sub.Err) == codes.OutOfRange
		s.handleOutOfRange(&sub)
		r.recordSubscription(sub)
	}
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// chooseStart returns the subscriber's position, which it sometimes moves first: to the oldest
// event, around the end of the kept range, or into the future.
func (s *subscriber) chooseStart(stop <-chan struct{}) int {
	at := int(s.position.Load())
	if !isClosed(stop) && s.d.percent(30) {
		const farAhead = 1 << 20
		at = max(0, oneOf(s.d, 0, at-s.r.plan.Subscribers.Keep+s.d.IntN(3)-1, at+1+s.d.IntN(3), farAhead))
		s.position.Store(int64(at))
		s.last = Update{}
	}
	return at
}

// follow adds the updates of a subscription to sub, and returns the error that ends it.
func (s *subscriber) follow(ctx context.Context, conn *grpc.ClientConn, sub *Subscription, stop <-chan struct{}) error {
	r := s.r
	var opts []grpc.CallOption
	if sub.Stable && s.client != nil {
		opts = append(opts, transport.CallLevel(understudy.Stable))
	}
	method := s.method
	if sub.IsShared {
		method = sharedEvents
	}
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, subscriptionService+method, opts...)
	if err != nil {
		return err
	}
	err = stream.SendMsg(&keyedRequest{Name: text(sub.Cursor), Edition: keyOf(s.cell)})
	if err != nil && !errors.Is(err, io.EOF) { // after io.EOF, receive returns the status
		return err
	}
	_ = stream.CloseSend() // never fails
	for {
		sub.WaitingSince = r.elapsed()
		update, err := s.receiveUpdate(stream, sub)
		if err != nil {
			return err
		}
		u := ReceivedUpdate{Update: update, At: r.elapsed(), WaitingSince: sub.WaitingSince}
		read := Call{Request: Request{Read: true}, Stable: sub.Stable, Buffered: u.At == u.WaitingSince,
			Reply: new(Reply)}
		if r.plan.needsReadCopies(read) && !isClosed(stop) { // an upgrade may follow stop
			u.MinCopies = minReadCopies(r.cluster.View())
			u.Copies = r.copies.count(r.coverage.runs.orderNum(u.State.Last), r.began)
		}
		sub.Updates = append(sub.Updates, u)
		if s.method == everyEvent {
			s.position.Store(int64(u.Number))
			s.last = update
		} else {
			s.position.Store(int64(u.State.Length))
		}
		if s.d.percent(r.plan.Subscribers.SlowPct) {
			r.clients[0].pause(s.d.between(time.Millisecond, oneOf(s.d, 100*time.Millisecond, 2*time.Second)), stop)
		}
	}
}

func (s *subscriber) receiveUpdate(stream grpc.ClientStream, sub *Subscription) (Update, error) {
	if !sub.IsShared {
		return receive[Update](stream)
	}

	event := new(topicEvent)
	if err := stream.RecvMsg(event); err != nil {
		return Update{}, err
	}
	if n := len(event.GetStringValue()); n != s.r.plan.Subscribers.Padding {
		return Update{}, status.Errorf(codes.Internal, "an event has %d bytes of padding", n)
	}

	u, err := updateOf(event)
	if err != nil {
		return Update{}, status.Error(codes.Internal, err.Error())
	}
	return u, nil
}

// handleOutOfRange adds the details of an OutOfRange status to sub, and moves the subscriber to the
// start of the kept range. It ignores malformed details, which the checks then miss and report.
func (s *subscriber) handleOutOfRange(sub *Subscription) {
	details := status.Convert(sub.Err).Details()
	if status.Code(sub.Err) != codes.OutOfRange || len(details) != 2 {
		return
	}
	info, _ := details[0].(*errdetails.ErrorInfo)
	encoded, _ := details[1].(*wrapperspb.StringValue)
	first, errFirst := strconv.Atoi(info.GetMetadata()["first"])
	last, errLast := strconv.Atoi(info.GetMetadata()["last"])
	u := ReceivedUpdate{At: sub.Ended, WaitingSince: sub.WaitingSince,
		Range: keptRange{info.GetReason(), first, last}}
	if errors.Join(errFirst, errLast, json.Unmarshal([]byte(encoded.GetValue()), &u.Update)) != nil {
		return
	}
	sub.Updates = append(sub.Updates, u)
	s.position.Store(int64(first - 1))
	s.last = Update{}
}

func (r *run) recordSubscription(s Subscription) {
	// A client receives DataLoss only once for lost writes, and the checks look for it.
	if status.Code(s.Err) == codes.DataLoss && !s.reportsPromotion() {
		r.recordCall(Call{Host: s.Host, Request: Request{ID: s.ID, Op: "read", Cell: s.Cell}, Began: s.Ended,
			Ended: s.Ended, Outcome: Unknown, Code: codes.DataLoss, Err: s.Err})
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.subscriptions = append(r.subscriptions, s)
}

// The values of Subscribers.Strand.
const (
	withPrimary     = "with the primary"
	withoutReplicas = "without replicas"
)

// strandSubscriber partitions a new subscriber from the group and writes to its cell. The partition
// lasts until the subscription ends or has exceeded maxStaleness, which no other fault does.
func (r *run) strandSubscriber() {
	const host = "stranded"
	r.awaitInSync()
	conn := r.dial(host)
	defer conn.Close()
	ctx, cancel := context.WithTimeout(r.ctx, maxStaleness+recoveryTimeout)
	defer cancel()

	var subscription sync.WaitGroup
	subscription.Go(func() {
		stopped := make(chan struct{})
		close(stopped)
		s := &subscriber{r: r, d: newRNG(r.plan.Seed, 5209), method: latestValue}
		sub := Subscription{ID: host, Method: latestValue, Host: host, Began: r.elapsed()}
		sub.Err = s.follow(ctx, conn, &sub, stopped)
		sub.Ended = r.elapsed()
		r.recordSubscription(sub)
	})
	time.Sleep(time.Second) // the group becomes idle, so that the partition loses nothing at any level

	cutOff := []string{host}
	if r.plan.Subscribers.Strand == withPrimary {
		cutOff = append(cutOff, r.nemesis.host("primary"))
	}
	r.trace("strand %v", cutOff)
	heal := r.nemesis.partition(Fault{Store: true}, cutOff)
	time.Sleep(5 * time.Second) // for the failover

	writer, writerHost, _ := r.clients[0].current(nil)
	write := Request{ID: "stranded.write", Op: "add", A: 1}
	write.Method = keyedDo
	r.call(writer, Call{Worker: -1, Host: writerHost, Final: true, Request: write}, recoveryTimeout)
	subscription.Wait()
	heal()
	r.awaitInSync()
}

// finish waits until every subscriber has caught up, records those that do not, and stops them all.
// It must be called after the faults and the writes.
func (w *subscribers) finish() {
	if w == nil {
		return
	}
	defer w.done.Wait()
	defer w.cancel()
	r := w.r
	until := r.elapsed() + recoveryTimeout
	for _, s := range w.all {
		lag := s.describeLag()
		for ; lag != "" && r.elapsed() < until; lag = s.describeLag() {
			time.Sleep(20 * time.Millisecond)
		}
		if lag != "" {
			r.lagging = append(r.lagging, lag)
		}
	}
	r.reopenLostPositions()
	r.recordKeptEvents()
}

// recordKeptEvents records the events that the topic has at the end, which no subscriber may have
// read.
func (r *run) recordKeptEvents() {
	for cell := range r.keptEvents {
		owner := r.ownerOf(cell).cluster
		rows := owner.Replica(owner.Primary()).ReadContext(context.Background())
		for _, event := range eventRows.Scan(rows, understudy.Path(keyOf(cell))) {
			u, err := updateOf(event)
			if err != nil {
				r.t.Fatalf("cannot decode an event: %v", err)
			}
			r.keptEvents[cell] = append(r.keptEvents[cell], u)
		}
	}
}

// reopenLostPositions returns with the position of each subscription whose last update was lost.
// The running subscribers return at once, when such a position is merely in the future. By now the
// ledgers have usually grown past it.
func (r *run) reopenLostPositions() {
	const maxPositions = 10
	r.mu.Lock()
	ended := slices.Clone(r.subscriptions)
	r.mu.Unlock()

	reopened := 0
	for _, old := range ended {
		if sub, ok := r.findLostPosition(old); ok && reopened < maxPositions {
			reopened++
			r.reopen(sub)
		}
	}
}

// findLostPosition returns a subscription that continues old, if the ledger lacks its last update.
func (r *run) findLostPosition(old Subscription) (_ Subscription, ok bool) {
	if len(old.Updates) == 0 {
		return Subscription{}, false
	}
	last := old.Updates[len(old.Updates)-1]
	if last.Token == 0 {
		return Subscription{}, false
	}

	at := last.State
	if old.Method == everyEvent {
		at = Version{last.Number, last.Event}
	}
	owner := r.ownerOf(old.Cell).cluster
	rows := owner.Replica(owner.Primary()).ReadContext(context.Background())
	service := &Service{keys: r.plan.Keys}
	isKept := at.Length <= indexedLength(rows, old.Cell) && service.entry(rows, old.Cell, at.Length-1).seen() == at.Last

	return Subscription{Cursor: Cursor{old.Cell, at.Length, last.Token}, From: at.Last, ID: old.ID + ".again",
		Method: everyEvent, Host: "returning", IsShared: old.IsShared}, !isKept
}

// reopen runs a subscription on a new connection for at most a second.
func (r *run) reopen(sub Subscription) {
	conn := r.dial(sub.Host)
	defer conn.Close()
	ctx, cancel := context.WithTimeout(r.ctx, time.Second)
	defer cancel()
	stopped := make(chan struct{})
	close(stopped)

	s := &subscriber{r: r, d: newRNG(r.plan.Seed, 5208), method: sub.Method, cell: sub.Cell}
	sub.Began = r.elapsed()
	sub.Err = s.follow(ctx, conn, &sub, stopped)
	sub.Ended = r.elapsed()
	s.handleOutOfRange(&sub)
	r.recordSubscription(sub)
}

// describeLag returns the empty string if s has caught up with the primary's rows.
func (s *subscriber) describeLag() string {
	owner := s.r.ownerOf(s.cell).cluster
	rows := owner.Replica(owner.Primary()).ReadContext(context.Background())
	position := int(s.position.Load())
	length := indexedLength(rows, s.cell)
	if position == length {
		return ""
	}
	if position == 0 && s.method == everyEvent { // this position also waits if all events have expired
		if oldest, err := s.r.plan.Subscribers.topic().Next(rows, understudy.Path(keyOf(s.cell)), 0); oldest == nil &&
			err == nil {
			return ""
		}
	}
	return fmt.Sprintf("%s %s is at %d, but cell %d has %d entries", s.method, s.id, position, s.cell, length)
}
