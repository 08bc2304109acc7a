package formats

import (
	"context"
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// The services of this file replay the logs of earlier builds, so their existing methods must never
// change their behavior. To cover a new feature, add a method.

type text = wrapperspb.StringValue

var (
	rows      = understudy.NewTable[*text]("rows")
	byValue   = understudy.NewIndex(rows, 1, "-value")
	events    = understudy.NewTopic[*wrapperspb.UInt64Value]("events", "value", 2)
	reused    = understudy.NewTopic[*wrapperspb.UInt64Value]("reused", "value", 2)
	alarm     = understudy.NewTimer("alarm")
	upperCase = understudy.NewMigration("upper-case")
)

// store is a service with tables that uses every kind of replicated state. Each request is a key.
type store struct {
	callee       *grpc.ClientConn
	holdsPay     bool         // the last side effect of Pay never returns
	migrates     bool         // new replicas declare upperCase
	lastProgress atomic.Int64 // the progress with which Watch has last begun to wait
}

const storePrefix = "/formats.Store/"

var storeDesc = testservice.Describe("formats.Store",
	testservice.Unary("Fill", (*store).fill),
	testservice.Unary("Decide", (*store).decide),
	testservice.Unary("Pay", (*store).pay),
	testservice.Unary("Post", (*store).post),
	testservice.Unary("Reuse", (*store).reuse),
	testservice.Unary("Await", (*store).await),
	testservice.Unary("Read", (*store).read).ReadOnly(),
	testservice.Streaming[*store, *text, *text]("Watch", false, true, (*store).watch))

func put(ctx context.Context, key, value string, opts ...understudy.PutOption) {
	rows.Put(ctx, understudy.Path(key), wrapperspb.String(value), opts...)
}

// fill writes one of each kind of row, and returns how often it has run for the key.
func (*store) fill(ctx context.Context, key *text) (*text, error) {
	put(ctx, key.Value+"/plain", "apple")
	put(ctx, key.Value+"/leased", "banana", understudy.TTL(24*time.Hour))
	// A replay that draws other values differs from the logged checksum.
	put(ctx, key.Value+"/random", fmt.Sprint(understudy.Rand(ctx).Uint64(), understudy.Now(ctx).UnixMicro()))
	alarm.Set(ctx, understudy.Path(key.Value+"/early"), understudy.Now(ctx).Add(time.Millisecond))
	alarm.Set(ctx, understudy.Path(key.Value+"/late"), understudy.Now(ctx).Add(time.Hour))
	for range 3 {
		events.Append(ctx, understudy.Path(key.Value), new(wrapperspb.UInt64Value))
	}
	return wrapperspb.String(fmt.Sprint(events.Last(ctx, understudy.Path(key.Value)) / 3)), nil
}

func fire(ctx context.Context, key understudy.Path) error {
	put(ctx, string(key), "fired")
	return nil
}

// decide is primary-only.
func (*store) decide(ctx context.Context, key *text) (*text, error) {
	put(ctx, key.Value+"/decided", "yes")
	return key, nil
}

// pay makes a nested call and two side effects, and stores their results.
func (s *store) pay(ctx context.Context, key *text) (*text, error) {
	echo := new(text)
	if err := s.callee.Invoke(ctx, "/formats.Callee/Echo", wrapperspb.String("echo"), echo); err != nil {
		return nil, err
	}
	quote, err := understudy.SideEffect(ctx, "quote", func(context.Context) ([]byte, error) {
		return fmt.Append(nil, "held:", s.holdsPay), nil
	})
	if err != nil {
		return nil, err
	}
	receipt, err := understudy.SideEffect(ctx, "charge", func(ctx context.Context) ([]byte, error) {
		if s.holdsPay {
			<-ctx.Done()
		}
		return []byte("charged"), ctx.Err()
	})
	put(ctx, key.Value+"/paid", fmt.Sprintf("%s,%s,%s", echo.Value, quote, receipt))
	return key, err
}

func (s *store) post(ctx context.Context, key *text) (*text, error) {
	return key, s.callee.Invoke(ctx, "/formats.Callee/Refuse", key, new(emptypb.Empty))
}

// reuse appends an event, deletes its key, and returns the event's number.
func (*store) reuse(ctx context.Context, key *text) (*text, error) {
	event := new(wrapperspb.UInt64Value)
	reused.Append(ctx, understudy.Path(key.Value), event)
	reused.Delete(ctx, understudy.Path(key.Value))
	return wrapperspb.String(fmt.Sprint(event.Value)), nil
}

func (*store) await(ctx context.Context, key *text) (*text, error) {
	if row, ok := rows.Get(ctx, understudy.Path(key.Value+"/plain")); ok {
		return row, nil
	}
	return nil, understudy.RetryOnChange(nil, time.Hour)
}

// watch sends one message, and then waits for a row.
func (s *store) watch(stream grpc.ServerStream) error {
	ctx := stream.Context()
	key := new(text)
	if err := stream.RecvMsg(key); err != nil {
		return err
	}
	progress := new(wrapperspb.Int64Value)
	if resumed := understudy.StreamState(ctx, progress); !resumed {
		progress.Value = 7
		if err := stream.SendMsg(key); err != nil {
			return err
		}
	}
	s.lastProgress.Store(progress.Value)
	return understudy.Wait(ctx, time.Hour, func() bool {
		_, ok := rows.Get(ctx, understudy.Path(key.Value+"/plain"))
		return ok
	})
}

// read describes the state of a key.
func (*store) read(ctx context.Context, key *text) (*text, error) {
	var parts []string
	for name, row := range byValue.Scan(ctx, understudy.Path(key.Value)) {
		if strings.HasSuffix(string(name), "/random") {
			continue
		}
		part := strings.TrimPrefix(string(name), key.Value+"/") + "=" + row.Value
		if _, ok := rows.Expiry(ctx, name); ok {
			part += "(ttl)"
		}
		parts = append(parts, part)
	}
	if _, ok := alarm.Due(ctx, understudy.Path(key.Value+"/late")); ok {
		parts = append(parts, "timer")
	}
	if event, err := events.At(ctx, understudy.Path(key.Value),
		events.Last(ctx, understudy.Path(key.Value))); err == nil {
		parts = append(parts, fmt.Sprint("event=", event.Value))
	}
	return wrapperspb.String(strings.Join(parts, " ")), nil
}

func (s *store) release() understudytest.Release {
	r := understudytest.Release{
		RegisterState: func(r grpc.ServiceRegistrar) replica.Snapshotter {
			r.RegisterService(&storeDesc, s)
			return nil
		},
		Tables: []understudy.Declaration{rows, byValue, events, reused, alarm.Handle(fire)},
		Options: []replica.Option{replica.WithCallees(s.callee), replica.WithPrimaryOnly(storePrefix + "Decide"),
			replica.WithStateQuota(8 << 20), replica.WithPrincipal(replica.Anonymous)},
	}
	for _, method := range []string{"Fill", "Decide", "Pay", "Post", "Reuse", "Await", "Read", "Watch"} {
		r.Options = append(r.Options, replica.WithKey(storePrefix+method, "value"))
	}
	if s.migrates {
		r.Tables = append(r.Tables,
			rows.Migrate(upperCase, func(ctx context.Context, key understudy.Path, row *text) error {
				put(ctx, string(key), strings.ToUpper(row.Value), rows.TTLOf(ctx, key))
				return nil
			}))
	}
	return r
}

// calleeDesc describes the group that a store calls. Refuse fails finally for the key "dead", and
// otherwise temporarily.
var calleeDesc = testservice.Describe("formats.Callee",
	testservice.Unary("Echo", func(_ any, _ context.Context, in *text) (*text, error) { return in, nil }),
	testservice.Unary("Refuse", func(_ any, _ context.Context, in *text) (*emptypb.Empty, error) {
		if in.Value == "dead" {
			return nil, status.Error(codes.InvalidArgument, "refused")
		}
		return nil, status.Error(codes.Unavailable, "refused")
	}).OneWay())

// dialCallee starts n replicas of the callee, and connects to them.
func dialCallee(t *testing.T, n int) *grpc.ClientConn {
	return understudytest.New(t, n, func(r grpc.ServiceRegistrar) replica.Snapshotter {
		r.RegisterService(&calleeDesc, struct{}{})
		return nil
	}, understudytest.Name("callee"), understudytest.Tables(rows)).Dial("caller")
}

// notebook is a service without tables.
type notebook struct{ notes string }

const notebookAdd = "/formats.Notebook/Add"

var notebookDesc = testservice.Describe("formats.Notebook", testservice.Unary("Add", (*notebook).add))

// add appends a note and the result of a side effect, sets a timer, and returns all notes.
func (n *notebook) add(ctx context.Context, note *text) (*text, error) {
	separator, err := understudy.SideEffect(ctx, "separator", func(context.Context) ([]byte, error) {
		return []byte(";"), nil
	})
	n.notes += note.Value + string(separator)
	if note.Value == "remind" {
		alarm.Set(ctx, "", understudy.Now(ctx).Add(time.Hour))
	}
	return wrapperspb.String(n.notes), err
}

// Snapshot implements replica.Snapshotter.
func (n *notebook) Snapshot() (func(io.Writer) error, error) {
	notes := n.notes
	return func(w io.Writer) error {
		_, err := io.WriteString(w, notes)
		return err
	}, nil
}

// Restore implements replica.Snapshotter.
func (n *notebook) Restore(r io.Reader) error {
	notes, err := io.ReadAll(r)
	n.notes = string(notes)
	return err
}

func registerNotebook(r grpc.ServiceRegistrar) replica.Snapshotter {
	n := new(notebook)
	r.RegisterService(&notebookDesc, n)
	replica.RegisterTimers(r, alarm.Handle(func(context.Context, understudy.Path) error {
		n.notes += "reminded;"
		return nil
	}))
	return n
}
