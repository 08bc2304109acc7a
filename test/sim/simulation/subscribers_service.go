package simulation

import (
	"cmp"
	"context"
	"encoding/json"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
)

// Each entry of a cell's ledger is also an event of a topic, which holds the entry's index. The
// final ledger therefore determines what a subscriber may have received. The checks number events
// by that index, which equals the topic's own number until that jumps.

// Subscribers configures the live reads of a service with tables.
type Subscribers struct {
	Keep      int           // the number of events that the topic keeps for each cell
	TTLPct    int           // percentage of events with a TTL
	TTL       time.Duration // of those events
	Padding   int           // bytes added to each update, so that a slow subscriber fills its window
	SlowPct   int           // percentage of updates after which a subscriber pauses
	Strand    string        `json:",omitempty"` // see strandSubscriber: empty, withPrimary or withoutReplicas
	Broadcast bool          `json:",omitempty"` // the subscribers to events follow cell 0, mostly with Topic.Follow
}

// drawSubscribers adds subscribers to most services with ledgers in tables. It skips the plans that
// check latency, because the expiry of an event makes replies wait for the backups.
func (p *Plan) drawSubscribers() {
	d := newRNG(p.Seed, 5200)
	if p.Keys == nil || p.Progress != nil || p.Scope == Backup || p.Hostile || !d.percent(75) {
		return
	}
	s := &Subscribers{
		Keep: oneOf(d, 1, 3, 10, 30, 1000), TTLPct: oneOf(d, 0, 30, 100),
		TTL:     d.between(time.Millisecond, oneOf(d, 50*time.Millisecond, time.Second)),
		Padding: oneOf(d, 0, 8<<10, 40<<10), SlowPct: oneOf(d, 0, 3, 10),
	}
	behind, ahead := p.clockOffsets()
	// Below Stable, the power cut of this remedy loses nothing only if the group is idle.
	mustBeIdle := p.Disaster != nil && p.Disaster.Remedy == "raise" && p.Level != understudy.Stable
	if behind != 0 || ahead != 0 || mustBeIdle { // after a jump, the checks cannot tell when a TTL ends
		s.TTLPct = 0
	}
	if p.Greedy { // the other callers must fit their shares
		s.Padding = 0
	}
	hasSpareReplica := p.Replicas >= 3 && p.MinInSync < p.Replicas
	isOneGroup := p.Shards == nil && p.Second == nil
	if hasSpareReplica && isOneGroup && p.Scope == Anything && d.percent(15) {
		s.Strand = oneOf(d, withPrimary, withoutReplicas)
	}
	s.Broadcast = d.percent(40)
	p.Subscribers = s
}

// topicEvent avoids generated code. PositiveIntValue holds the topic's number. NegativeIntValue and
// IdentifierValue hold the index and the Seen of the ledger entry, and AggregateValue its Effect.
type topicEvent = descriptorpb.UninterpretedOption

func (s *Subscribers) topic() *understudy.Topic[*topicEvent] {
	return understudy.NewTopic[*topicEvent]("events", "positive_int_value", s.Keep)
}

func (s *Subscribers) hasTTL(e Entry) bool { return e.Rand%100 < int64(s.TTLPct) }

// publish appends e to the events of its cells, if the plan has subscribers.
func (s *Service) publish(ctx context.Context, e Entry) {
	if s.subscribers == nil {
		return
	}
	var opts []understudy.PutOption
	if s.subscribers.hasTTL(e) {
		opts = append(opts, understudy.TTL(s.subscribers.TTL))
	}
	for _, cell := range e.Request.cells() {
		event := &topicEvent{IdentifierValue: proto.String(text(e.seen())), AggregateValue: proto.String(e.Effect),
			NegativeIntValue: proto.Int64(int64(indexedLength(ctx, cell) + 1))}
		s.events.Append(ctx, understudy.Path(keyOf(cell)), event, opts...)
	}
}

// The methods of subscriptionsDesc.
const (
	everyEvent   = "Events"
	latestValue  = "Latest"
	sharedEvents = "SharedEvents" // serves the subscriptions to everyEvent that are shared
)

const subscriptionService = "/simulation.Subscriptions/"

var subscriptionsDesc = testservice.Describe("simulation.Subscriptions",
	liveRead(everyEvent, (*Service).nextEvent), liveRead(latestValue, (*Service).currentValue),
	testservice.Streaming[*Service, *keyedRequest, *topicEvent](sharedEvents, false, true,
		(*Service).followTopic).ReadOnly())

func subscriptionOptions() []replica.Option {
	return []replica.Option{replica.WithKey(subscriptionService+everyEvent, streamKeyField),
		replica.WithKey(subscriptionService+sharedEvents, streamKeyField),
		replica.WithKey(subscriptionService+latestValue, streamKeyField)}
}

// Cursor is the request of a subscription.
type Cursor struct {
	Cell  int
	After int // the position; only for events
	// Token is the topic's number for that position, or 0 if the subscriber has chosen a position
	// whose event it has not received.
	Token uint64 `json:",omitempty"`
}

// Update is a message of a subscription. An OutOfRange status has one in its details too.
type Update struct {
	State  Version // of the cell, in the snapshot from which the update was computed
	Value  int64   // of the cell, in that snapshot
	Number int     `json:",omitempty"` // of the event; 0 if the update has none
	Event  Seen    `json:",omitzero"`
	Effect string  `json:",omitempty"` // of the event; differs if a recovery has finished the call again
	Token  uint64  `json:",omitempty"` // the topic's number of the event, or of a value's newest event
	// IsRenumbered is set in a refusal if the entry at the cursor now has a higher token.
	IsRenumbered bool `json:",omitempty"`
}

func receiveCursor(stream grpc.ServerStream) (c Cursor, err error) {
	request := new(keyedRequest)
	if err := stream.RecvMsg(request); err != nil {
		return c, err
	}
	err = json.Unmarshal([]byte(request.GetName()), &c)
	return c, err
}

// liveRead returns a method that sends the results of next. After is the subscriber's position.
func liveRead(name string, next func(*Service, context.Context, Cursor) (*Update, error)) testservice.Method {
	type message = wrapperspb.StringValue
	serve := func(s *Service, stream grpc.ServerStream) error {
		start, err := receiveCursor(stream)
		if err != nil {
			return err
		}
		padding := strings.Repeat("y", s.subscribers.Padding)
		typed := &grpc.GenericServerStream[keyedRequest, message]{ServerStream: stream}
		return understudy.Follow(typed, func(ctx context.Context, last *message) (*message, error) {
			cursor := start
			if last != nil {
				var previous Update
				if err := json.Unmarshal([]byte(strings.TrimSuffix(last.Value, padding)), &previous); err != nil {
					return nil, err
				}
				cursor.After = previous.Number
				cursor.Token = previous.Token
			}
			u, err := next(s, ctx, cursor)
			if u == nil {
				return nil, err
			}
			return wrapperspb.String(text(u) + padding), nil
		})
	}
	return testservice.Streaming[*Service, *keyedRequest, *message](name, false, true, serve).ReadOnly()
}

// paddedEvents is the stream of Topic.Follow.
type paddedEvents struct {
	grpc.ServerStream
	padding []byte
	last    *topicEvent
}

// Send pads the event in place, which no other subscriber may notice.
func (p *paddedEvents) Send(event *topicEvent) error {
	event.StringValue = append(event.StringValue, p.padding...)
	p.last = event
	return p.SendMsg(event)
}

// followTopic serves a shared subscription.
func (s *Service) followTopic(stream grpc.ServerStream) error {
	c, err := receiveCursor(stream)
	if err != nil {
		return err
	}

	ctx := stream.Context()
	events := &paddedEvents{ServerStream: stream, padding: make([]byte, s.subscribers.Padding), last: new(topicEvent)}
	understudy.LastDelivered(ctx, events.last)
	err = s.events.Follow(events, understudy.Path(keyOf(c.Cell)), c.Token)
	if status.Code(err) != codes.OutOfRange {
		return err
	}

	// A refused token never becomes valid again, so the handler's newer snapshot can describe the
	// refusal. If it finds none, the checks report the status without that description.
	c.After = cmp.Or(int(events.last.GetNegativeIntValue()), c.After)
	c.Token = cmp.Or(events.last.GetPositiveIntValue(), c.Token)
	_, refusal := s.nextEvent(ctx, c)
	return cmp.Or(refusal, err)
}

func (s *Service) currentValue(ctx context.Context, c Cursor) (*Update, error) {
	u := s.describeCell(ctx, c.Cell)
	u.Token = s.events.Last(ctx, understudy.Path(keyOf(c.Cell)))
	return u, nil
}

// nextEvent reads only the topic while there is no event, so that the topic must wake it.
func (s *Service) nextEvent(ctx context.Context, c Cursor) (*Update, error) {
	if c.Token == 0 && c.After > 0 {
		c.Token = tokenOf(ctx, c.Cell, c.After)
	}
	event, err := s.events.Next(ctx, understudy.Path(keyOf(c.Cell)), c.Token)
	if status.Code(err) == codes.OutOfRange {
		return nil, s.describeRefusal(ctx, c, status.Convert(err))
	}
	if event == nil {
		return nil, err
	}
	u := s.describeCell(ctx, c.Cell)
	u.Number = int(event.GetNegativeIntValue())
	u.Token = event.GetPositiveIntValue()
	u.Effect = event.GetAggregateValue()
	if err := json.Unmarshal([]byte(event.GetIdentifierValue()), &u.Event); err != nil {
		return nil, err
	}
	return u, nil
}

// describeRefusal converts the numbers in an OutOfRange status to indexes, and adds an Update.
func (s *Service) describeRefusal(ctx context.Context, c Cursor, refusal *status.Status) error {
	info := refusal.Details()[0].(*errdetails.ErrorInfo)
	for name, value := range info.Metadata {
		token, err := strconv.ParseUint(value, 10, 64)
		if err != nil {
			return err
		}
		info.Metadata[name] = strconv.Itoa(indexOfToken(ctx, c.Cell, token))
	}

	u := s.describeCell(ctx, c.Cell)
	u.IsRenumbered = tokenOf(ctx, c.Cell, c.After) > c.Token
	update := wrapperspb.String(text(u))
	detailed, err := status.New(refusal.Code(), refusal.Message()).WithDetails(info, update)
	if err != nil {
		return err
	}
	return detailed.Err()
}

// eventCounters reads the counters of the topic, which declares this table.
var eventCounters = understudy.NewTable[*pb.TopicCounter]("events.last")

// tokenOf returns the topic's number for an index. It counts from the newest event, because the
// counter forgets the jumps among expired ones.
func tokenOf(ctx context.Context, cell, index int) uint64 {
	counter, _ := eventCounters.Get(ctx, understudy.Path(keyOf(cell)))
	token := counter.GetValue() + uint64(index-indexedLength(ctx, cell))
	for _, j := range slices.Backward(counter.GetJumps()) {
		if token <= j.GetTo() {
			token -= j.GetTo() - j.GetFrom()
		}
	}
	return token
}

// indexOfToken is the inverse of tokenOf.
func indexOfToken(ctx context.Context, cell int, token uint64) int {
	counter, _ := eventCounters.Get(ctx, understudy.Path(keyOf(cell)))
	behind := counter.GetValue() - token
	for _, j := range counter.GetJumps() {
		if token <= j.GetFrom() {
			behind -= j.GetTo() - j.GetFrom()
		}
	}
	return indexedLength(ctx, cell) - int(behind)
}

// eventRows reads the events of the topic, which declares this table.
var eventRows = understudy.NewTable[*topicEvent]("events")

// updateOf returns the Update that consists of an event alone.
func updateOf(event *topicEvent) (Update, error) {
	u := Update{Number: int(event.GetNegativeIntValue()), Token: event.GetPositiveIntValue(),
		Effect: event.GetAggregateValue()}
	err := json.Unmarshal([]byte(event.GetIdentifierValue()), &u.Event)
	u.State = Version{u.Number, u.Event}
	return u, err
}

// describeCell returns an Update without an event. It reads an index and two tables.
func (s *Service) describeCell(ctx context.Context, cell int) *Update {
	u := &Update{Value: s.readRows(ctx, []int{cell})[cell]}
	if n := s.length(ctx, cell); n > 0 {
		u.State = Version{n, s.entry(ctx, cell, n-1).seen()}
	}
	return u
}
