// Package weekly is a small service with two releases. The new one adds each kind of declaration
// that a rollback must keep: tables, a TTL, a timer, a lease, a task, a topic and methods.
package weekly

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
)

type (
	text  = wrapperspb.StringValue
	count = wrapperspb.Int64Value
)

// The methods take a key, and return a text. Only the new release has Record and Report.
const (
	Add    = "/weekly.Totals/Add"   // counts a call, does what Record does if it can, and names its release
	Total  = "/weekly.Totals/Total" // returns the count of Add
	Record = "/weekly.Usage/Record" // uses each addition once
	Report = "/weekly.Usage/Report" // describes what has become of the calls of Record
)

// The replies of Add.
const (
	ByOld = "old"
	ByNew = "new"
)

// The replies of Report.
const (
	Unused   = "calls=0 reminders=0 leases=0 invoices=0 event=false session=false"
	Complete = "calls=1 reminders=1 leases=1 invoices=1 event=true session=false"
)

// Late begins the keys whose timers and tasks fail in a process with Service.FailsLate.
const Late = "late"

// Totals is the table that both releases have.
var Totals = understudy.NewTable[*count]("totals")

// The new release adds these.
var (
	Usage = understudy.NewTable[*count]("usage")

	sessions = understudy.NewTable[*emptypb.Empty]("sessions")
	feed     = understudy.NewTopic[*wrapperspb.UInt64Value]("feed", "value", 10)
	reminder = understudy.NewTimer("reminder")
	lease    = understudy.NewLeaseTimer("lease")
	invoice  = understudy.NewTask[*text, *emptypb.Empty]("invoice", 30*time.Second)
)

var (
	totalsDesc = testservice.Describe("weekly.Totals",
		testservice.Unary("Add", (*Service).add).Key("value"),
		testservice.Unary("Total", (*Service).total).ReadOnly().Key("value"))
	usageDesc = testservice.Describe("weekly.Usage",
		testservice.Unary("Record", (*Service).record).Key("value"),
		testservice.Unary("Report", (*Service).report).ReadOnly().Key("value"))
)

// A Service is one release. Its fields must not change while a replica runs.
type Service struct {
	IsNew     bool
	Delay     time.Duration // after which the timers are due, and the TTL ends
	FailsLate bool          // see Late
	// SendInvoice is called by each attempt of the task that does not fail. It may be nil.
	SendInvoice func(key, idempotencyKey string) error
}

// Declarations returns the argument of replica.Tables.
func (s *Service) Declarations() []understudy.Declaration {
	if !s.IsNew {
		return []understudy.Declaration{Totals}
	}

	countAs := func(counter string) func(context.Context, understudy.Path) error {
		return func(ctx context.Context, key understudy.Path) error {
			increment(ctx, Usage, understudy.Key(key, counter))
			return s.checkLate(string(key))
		}
	}
	done := func(ctx context.Context, _ understudy.Path, key *text, _ *emptypb.Empty) error {
		increment(ctx, Usage, understudy.Key(key.GetValue(), "invoices"))
		return nil
	}
	return []understudy.Declaration{Totals, Usage, sessions, feed, reminder.Handle(countAs("reminders")),
		lease.Handle(countAs("leases")), invoice.Handle(s.sendInvoice, done)}
}

// Register registers the methods of the release.
func (s *Service) Register(r grpc.ServiceRegistrar) {
	r.RegisterService(&totalsDesc, s)
	if s.IsNew {
		r.RegisterService(&usageDesc, s)
	}
}

// Call calls one of the methods.
func Call(ctx context.Context, conn *grpc.ClientConn, method, key string) (string, error) {
	reply := new(text)
	err := conn.Invoke(ctx, method, wrapperspb.String(key), reply)
	return reply.GetValue(), err
}

func increment(ctx context.Context, table *understudy.Table[*count], key understudy.Path) int64 {
	row, _ := table.Get(ctx, key)
	row.Value++
	table.Put(ctx, key, row)
	return row.GetValue()
}

func (s *Service) add(ctx context.Context, key *text) (*text, error) {
	increment(ctx, Totals, understudy.Key(key.GetValue()))
	if !s.IsNew {
		return wrapperspb.String(ByOld), nil
	}
	_, err := s.record(ctx, key)
	return wrapperspb.String(ByNew), err
}

func (*Service) total(ctx context.Context, key *text) (*text, error) {
	row, _ := Totals.Get(ctx, understudy.Key(key.GetValue()))
	return wrapperspb.String(fmt.Sprint(row.GetValue())), nil
}

// record returns how often it has committed for the key.
func (s *Service) record(ctx context.Context, request *text) (*text, error) {
	key := understudy.Key(request.GetValue())
	calls := increment(ctx, Usage, understudy.Key(key, "calls"))

	due := understudy.Now(ctx).Add(s.Delay)
	sessions.Put(ctx, key, new(emptypb.Empty), understudy.TTL(s.Delay))
	feed.Append(ctx, key, new(wrapperspb.UInt64Value))
	reminder.Set(ctx, key, due)
	lease.Set(ctx, key, due)
	invoice.Start(ctx, understudy.Key(key, calls), request)
	return wrapperspb.String(fmt.Sprint(calls)), nil
}

func (*Service) report(ctx context.Context, request *text) (*text, error) {
	key := understudy.Key(request.GetValue())
	var report strings.Builder
	for _, counter := range []string{"calls", "reminders", "leases", "invoices"} {
		row, _ := Usage.Get(ctx, understudy.Key(key, counter))
		fmt.Fprintf(&report, "%s=%d ", counter, row.GetValue())
	}

	_, hasSession := sessions.Get(ctx, key)
	fmt.Fprintf(&report, "event=%v session=%v", feed.Last(ctx, key) != 0, hasSession)
	return wrapperspb.String(report.String()), nil
}

func (s *Service) sendInvoice(_ context.Context, idempotencyKey string, key *text) (*emptypb.Empty, error) {
	err := s.checkLate(key.GetValue())
	if err == nil && s.SendInvoice != nil {
		err = s.SendInvoice(key.GetValue(), idempotencyKey)
	}
	return new(emptypb.Empty), err
}

func (s *Service) checkLate(key string) error {
	if s.FailsLate && strings.HasPrefix(key, Late) {
		return errors.New("this process leaves the work to a later one")
	}
	return nil
}
