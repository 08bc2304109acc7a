package releases

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/schema"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/weekly"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// workDelay is when the timers and the TTL of the new release are due.
const workDelay = 10 * time.Second

var (
	oldRelease = weeklyRelease("old", &weekly.Service{})
	newRelease = weeklyRelease("new", &weekly.Service{IsNew: true, Delay: workDelay})
	// canaryRelease cannot complete the work of the key weekly.Late.
	canaryRelease = weeklyRelease("new", &weekly.Service{IsNew: true, Delay: workDelay, FailsLate: true})
)

func weeklyRelease(version string, s *weekly.Service) understudytest.Release {
	return understudytest.Release{Version: version, Register: s.Register, Tables: s.Declarations(),
		Options: []replica.Option{replica.WithOrdinaryHandlers(), replica.WithPrincipal(replica.Anonymous)}}
}

// declaring returns another version of r with the given declarations.
func declaring(r understudytest.Release, declared ...understudy.Declaration) understudytest.Release {
	r.Version += ".1"
	r.Tables = declared
	return r
}

// A group is a cluster of three replicas with journals, and a client.
type group struct {
	*understudytest.Cluster
	t    *testing.T
	conn *grpc.ClientConn
}

func startGroup(t *testing.T, r understudytest.Release, opts ...understudytest.Option) *group {
	c := r.Start(t, 3, append(opts, understudytest.Journals(journal.Sync))...)
	return &group{c, t, c.Dial("client")}
}

// startBefore starts a group whose replicas support a protocol that it has yet to activate. It
// changes wire.Protocol until the test ends.
func startBefore(t *testing.T, protocol uint32, r understudytest.Release, opts ...understudytest.Option) *group {
	newest := wire.Protocol
	t.Cleanup(func() { wire.Protocol = newest })
	wire.Protocol = protocol - 1
	g := startGroup(t, r, opts...)

	wire.Protocol = protocol
	must(t, g.Deploy(r))
	return g
}

// inBubble runs a parallel test in fake time.
func inBubble(t *testing.T, test func(t *testing.T)) {
	t.Parallel()
	synctest.Test(t, test)
}

// promote makes one replica the primary with r, and returns its index.
func (g *group) promote(r understudytest.Release) int {
	g.t.Helper()
	canary := g.backup()
	must(g.t, g.Deploy(r, canary))
	must(g.t, g.Replica(g.Primary()).Handover(g.t.Context(), g.Replica(canary).Status().Name))
	return canary
}

func (g *group) backup() int { return (g.Primary() + 1) % 3 }

// want checks the reply to a call with the given pairs of metadata.
func (g *group) want(method, key, want string, pairs ...string) {
	g.t.Helper()
	ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(g.t.Context(), pairs...), time.Minute)
	defer cancel()
	if got, err := weekly.Call(ctx, g.conn, method, key); got != want || err != nil {
		g.t.Errorf("%s(%s) = %q, %v; want %q", method, key, got, err, want)
	}
}

// quarantined returns the number of quarantined replicas, once they have the primary's digests.
func (g *group) quarantined() (n int) {
	time.Sleep(2 * time.Second)
	for i := range 3 {
		if g.Replica(i).Status().Quarantine != "" {
			n++
		}
	}
	return n
}

func (g *group) wantNoQuarantine() {
	g.t.Helper()
	if n := g.quarantined(); n > 0 {
		g.t.Fatalf("%d replicas are quarantined", n)
	}
}

func (g *group) dialPeer(r election.Replica) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+r.PeerAddr, grpc.WithContextDialer(g.Network().Dialer("operator")),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
}

func (g *group) admin() pb.AdminClient {
	g.Primary()
	primary, _ := g.View().Locate(g.View().Primary)
	conn, err := g.dialPeer(primary)
	must(g.t, err)
	g.t.Cleanup(func() { _ = conn.Close() }) // it has no calls left
	return pb.NewAdminClient(conn)
}

// operate does what understudyctl dead-letters does, and returns the number of selected rows.
func (g *group) operate(action pb.DeadLetterAction) (n int) {
	letters, err := g.admin().DeadLetters(g.t.Context(), &pb.DeadLettersRequest{Group: g.Group(), Action: action})
	must(g.t, err)
	for ; ; n++ {
		_, err := letters.Recv()
		if errors.Is(err, io.EOF) {
			return n
		}
		must(g.t, err)
	}
}

// inspect returns the rows of a table as understudyctl prints them.
func (g *group) inspect(table string) (rows []string) {
	page, err := g.admin().Inspect(g.t.Context(), &pb.InspectRequest{Group: g.Group(), Table: table})
	must(g.t, err)
	decoder, err := schema.NewDecoder(page.GetSchema())
	must(g.t, err)
	for _, row := range page.GetRows() {
		text, err := decoder.JSON(table, row.GetValue())
		must(g.t, err)
		rows = append(rows, string(text))
	}
	return rows
}

// startRolledBack returns a group whose old release carries the rows and the work of weekly.Late.
func startRolledBack(t *testing.T) *group {
	g := startGroup(t, oldRelease)
	g.promote(canaryRelease)
	g.want(weekly.Add, weekly.Late, weekly.ByNew)
	must(t, g.Deploy(oldRelease))
	return g
}

func TestCanaryDiesAndIsRolledBack(t *testing.T) {
	t.Parallel()
	for name, options := range map[string][]replica.Option{
		"executing backups": nil,
		"warm backups":      {replica.WithPassive(replica.Warm)},
		"cold backups":      {replica.WithPassive(replica.Cold)},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				old := oldRelease
				old.Options = slices.Concat(old.Options, options)
				killCanary(startGroup(t, old), old)
			})
		})
	}
}

func killCanary(g *group, old understudytest.Release) {
	t := g.t
	canary := g.promote(canaryRelease)

	// The old backups apply a new method, timers that succeed and fail, a task and a TTL.
	g.want(weekly.Record, "early", "1")
	g.want(weekly.Add, weekly.Late, weekly.ByNew)
	time.Sleep(workDelay + time.Second)
	g.want(weekly.Report, "early", weekly.Complete)
	g.want(weekly.Record, weekly.Late+" too", "1")
	g.wantNoQuarantine()
	size := g.Replica(canary).Status().State.Bytes

	g.Kill(canary)
	g.want(weekly.Total, weekly.Late, "1")
	if got := g.Replica(g.Primary()).Status().State.Bytes; got != size {
		t.Errorf("the old release counts %d bytes in its quota, but the canary counted %d", got, size)
	}
	must(t, g.Deploy(old))
	g.want(weekly.Add, "meanwhile", weekly.ByOld)

	g.PowerCut(0, 1, 2)
	must(t, g.Deploy(old))
	lost := g.backup()
	g.Kill(lost)
	g.LoseDisk(lost)
	must(t, g.Deploy(old, lost))

	// The old primary has expired the TTLs, also that of the ended task.
	time.Sleep(3 * workDelay)
	s := g.Replica(g.Primary()).Status()
	want := replica.CarriedStatus{OverdueTimers: 6, Tables: []string{"feed", "feed.last", "invoice",
		"understudy.timer.invoice", "understudy.timer.lease", "understudy.timer.reminder", "usage"}}
	if fmt.Sprint(s.Carried) != fmt.Sprint(&want) || s.Timers != (replica.TimerStatus{}) {
		t.Errorf("the old primary carries %+v and has the timers %+v, want %+v and none", s.Carried, s.Timers, want)
	}

	must(t, g.Deploy(newRelease))
	time.Sleep(3 * workDelay)
	for _, key := range []string{"early", weekly.Late, weekly.Late + " too"} {
		g.want(weekly.Report, key, weekly.Complete)
	}
	g.want(weekly.Report, "meanwhile", weekly.Unused)
	if carried := g.Replica(g.Primary()).Status().Carried; carried != nil {
		t.Errorf("the new release carries %+v", carried)
	}
	must(t, g.Compare())
}

// The entry that extends a lease after an outage has no outcome.
func TestOldBackupsApplyTheGraceOfANewLease(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := startGroup(t, oldRelease)
		canary := g.promote(newRelease)
		g.want(weekly.Record, "k", "1")

		backups := []int{(canary + 1) % 3, (canary + 2) % 3}
		for _, i := range backups {
			g.Kill(i)
		}
		time.Sleep(workDelay + 5*time.Second)
		must(t, g.Deploy(oldRelease, backups...))
		time.Sleep(5 * time.Second)
		g.want(weekly.Report, "k", "calls=1 reminders=1 leases=0 invoices=1 event=true session=true")

		time.Sleep(3 * workDelay)
		g.want(weekly.Report, "k", weekly.Complete)
		g.wantNoQuarantine()
	})
}

// The primary logs the reads of a client that cannot reach a backup.
func TestOldBackupsApplyAnOrderedReadOfANewMethod(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := startGroup(t, oldRelease)
		canary := g.promote(newRelease)
		g.want(weekly.Total, "k", "0")

		backup := g.Replica(g.backup()).Status().Name
		g.Network().Refuse(simnet.Link{From: "client", To: backup})
		g.Network().Reset("client", backup)
		time.Sleep(time.Second)
		before := g.Replica(canary).Status().Ordered
		g.want(weekly.Report, "k", weekly.Unused)

		if g.Replica(canary).Status().Ordered == before {
			t.Fatal("the read has no entry")
		}
		g.wantNoQuarantine()
	})
}

// Unimplemented would promise that the canary has not executed the call.
func TestCallOfANewMethodHasAnUnknownOutcomeIfTheCanaryDies(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := startGroup(t, oldRelease)
		canary := g.promote(newRelease)
		g.want(weekly.Record, "first", "1")

		replies := simnet.Link{From: g.Replica(canary).Status().Name, To: "client"}
		g.KillWhen(canary, replies, g.Network().Writes()[replies]+1, true)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		_, err := weekly.Call(ctx, g.conn, weekly.Record, "second")
		wantError(t, err, "the outcome is unknown: Unimplemented")

		g.Reap(canary)
		g.want(weekly.Add, "third", weekly.ByOld)
	})
}

func TestOldReleaseRestoresASnapshotOfTheNewOne(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := startGroup(t, oldRelease)
		must(t, g.Deploy(canaryRelease))
		g.want(weekly.Record, weekly.Late, "1")
		snapshot, err := g.SaveSnapshot()
		must(t, err)

		c := oldRelease.Start(t, 0, understudytest.Journals(journal.Sync))
		must(t, c.RestoreSnapshot(c.AddReplica(), snapshot)())
		must(t, c.Deploy(newRelease))
		time.Sleep(3 * workDelay)
		restored := &group{c, t, c.Dial("client")}
		restored.want(weekly.Report, weekly.Late, weekly.Complete)
	})
}

func TestOperatorInspectsCarriedRowsButCannotDiscardTheirWork(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := startGroup(t, oldRelease)
		g.promote(canaryRelease)
		g.want(weekly.Record, weekly.Late, "1")
		for range format.MaxTimerAttempts {
			time.Sleep(100 * time.Millisecond)
			g.operate(pb.DeadLetterAction_DEAD_LETTER_ACTION_RETRY_PENDING)
		}
		if dead := g.operate(pb.DeadLetterAction_DEAD_LETTER_ACTION_UNSPECIFIED); dead != 1 {
			t.Fatalf("the canary has %d dead letters, want the task", dead)
		}
		must(t, g.Deploy(oldRelease))

		if discarded := g.operate(pb.DeadLetterAction_DEAD_LETTER_ACTION_DISCARD); discarded > 0 {
			t.Errorf("the old release has discarded %d dead letters", discarded)
		}
		time.Sleep(workDelay)
		if carried := g.Replica(g.Primary()).Status().Carried; carried == nil || carried.OverdueTimers != 3 {
			t.Errorf("the old primary carries %+v, want 3 overdue timers", carried)
		}
		if got := g.inspect("usage"); !slices.Equal(got, []string{`"1"`}) {
			t.Errorf("the carried rows are %q, want one with the value 1", got)
		}
	})
}

func TestOnlyAReleaseThatHasRunMayLackATable(t *testing.T) {
	t.Parallel()
	const neverRun = "has never run"
	other := understudy.NewTable[*wrapperspb.Int64Value]("other")
	usageAsText := understudy.NewTable[*wrapperspb.StringValue]("usage")
	migration := understudy.NewMigration("m")
	without := func(omitted understudy.Declaration, more ...understudy.Declaration) understudytest.Release {
		isOmitted := func(d understudy.Declaration) bool { return d == omitted }
		return declaring(newRelease, append(slices.DeleteFunc(slices.Clone(newRelease.Tables), isOmitted), more...)...)
	}
	anotherService := declaring(oldRelease, weekly.Totals)
	anotherService.Register = original.Register

	for name, tt := range map[string]struct {
		release understudytest.Release
		refusal string // empty if it may start
	}{
		"hotfix with the same names":     {declaring(oldRelease, weekly.Totals), ""},
		"hotfix with the carried tables": {declaring(oldRelease, append(slices.Clip(newRelease.Tables), other)...), ""},
		"hotfix with a table":            {declaring(oldRelease, weekly.Totals, other), neverRun},
		"hotfix with a method":           {declaring(newRelease, weekly.Totals), neverRun},
		"hotfix with a migration":        {declaring(oldRelease, weekly.Totals, migration), neverRun},
		"forgets the old table":          {without(weekly.Totals), neverRun},
		"forgets a new table":            {without(weekly.Usage), neverRun},
		"renames the old table":          {without(weekly.Totals, other), neverRun},
		"another service":                {anotherService, neverRun},
		"changes a carried type":         {without(weekly.Usage, usageAsText), "stores field"},
	} {
		wantResult := func(t *testing.T, err error) {
			t.Helper()
			if tt.refusal == "" {
				must(t, err)
			} else {
				wantError(t, err, tt.refusal)
			}
		}

		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				g := startRolledBack(t)
				snapshot, err := g.SaveSnapshot()
				must(t, err)

				joiner := g.backup()
				g.Kill(joiner)
				g.LoseDisk(joiner)
				wantResult(t, g.Deploy(tt.release, joiner))

				must(t, g.Deploy(oldRelease))
				g.PowerCut(0, 1, 2)
				wantResult(t, g.Deploy(tt.release))

				fresh := tt.release.Start(t, 0)
				wantResult(t, fresh.RestoreSnapshot(fresh.AddReplica(), snapshot)())
			})
		})
	}
}

// The old release would fire the timers of the task with its own handler, and so lose the task.
func TestReleaseCarriesNoTaskThatHasTheNameOfItsTimer(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		timer := understudy.NewTimer("invoice").Handle(func(context.Context, understudy.Path) error { return nil })
		old := declaring(oldRelease, weekly.Totals, timer)
		g := startGroup(t, old, understudytest.AllowMismatches())
		g.promote(canaryRelease)
		g.want(weekly.Record, weekly.Late, "1")
		g.wantCannotFollow(old, `timer "invoice" has become a task`)
	})
}

// wantCannotFollow checks that both backups, which run old, are quarantined, and that the group
// refuses a joiner of that release for the given cause.
func (g *group) wantCannotFollow(old understudytest.Release, cause string) {
	g.t.Helper()
	if n := g.quarantined(); n != 2 {
		g.t.Errorf("%d old backups are quarantined, want 2", n)
	}

	joiner := g.backup()
	g.Kill(joiner)
	g.LoseDisk(joiner)
	wantError(g.t, g.Deploy(old, joiner), cause)
}

func wantError(t *testing.T, err error, cause string) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(err), cause) {
		t.Errorf("got %v, want an error with %q", err, cause)
	}
}

// The old release lacks the type of the rows, so the record must keep its descriptor.
func TestCarriedTableCannotReturnRenumbered(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		unaware := declaring(original, weekly.Totals)
		g := startGroup(t, unaware)
		must(t, g.Deploy(declaring(original, append(slices.Clip(original.Tables), weekly.Totals)...)))
		must(t, g.conn.Invoke(t.Context(), service+"Put", &errdetails.Help_Link{Description: "a"}, new(empty)))
		must(t, g.Deploy(unaware))

		wantRefused(t, g.Deploy(declaring(renumbered, append(slices.Clip(renumbered.Tables), weekly.Totals)...),
			g.backup()), "description from 1 to 3")
	})
}

func TestStartedMigrationEndsTheRollback(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		migration := understudy.NewMigration("m")
		g := startGroup(t, oldRelease)
		must(t, g.Deploy(declaring(newRelease, append(slices.Clip(newRelease.Tables), migration)...)))
		g.want(weekly.Record, "k", "1")
		time.Sleep(3 * workDelay)

		backup := g.backup()
		wantError(t, g.Deploy(oldRelease, backup), "cannot be rolled back")
		wantError(t, g.Deploy(declaring(oldRelease, weekly.Totals, migration), backup), "has never run")
	})
}

// A build of protocol 4 may still join, so the record must stay as that would write it. The test
// changes wire.Protocol, so it is not parallel.
func TestEarlierProtocolRemembersNoRelease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startBefore(t, format.CarryProtocol, oldRelease, understudytest.AllowMismatches())
		g.promote(newRelease)
		g.want(weekly.Record, "k", "1")
		g.wantCannotFollow(oldRelease, "has never run")

		shard, err := g.admin().GetShard(t.Context(), &pb.GetShardRequest{Group: g.Group()})
		must(t, err)
		if record := shard.GetSchema(); len(record.GetEarlierReleases()) > 0 || record.GetKeyedRequests() != nil {
			t.Errorf("the record has fields of a later protocol: %v", record)
		}
	})
}

// moveTo moves the slot of key, and returns the mover's error.
func (g *group) moveTo(target *understudytest.Cluster, key string) error {
	m := mover.New(mover.Config{Service: g.Group(), Store: g.Store(), Dial: g.dialPeer})
	defer m.Close()
	slots := []int{int(slot.Of(string(understudy.Key(key))))}
	return m.Run(g.t.Context(), mover.To(target.Group(), slots), target.Group())
}

func TestCarriedRowsMoveOnlyToShardsThatHaveHadTheirTables(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := startGroup(t, oldRelease)
		g.InitShards()

		// This shard never runs the old release as a primary, and has no row in the new tables.
		must(t, g.Deploy(canaryRelease))
		added := g.AddShard("added", 1)
		added.TakeKeys("any")
		g.want(weekly.Add, weekly.Late, weekly.ByNew)
		must(t, g.Deploy(oldRelease))

		wantError(t, g.moveTo(g.AddShard("unaware", 1), weekly.Late), `the source carries table "feed"`)
		must(t, g.moveTo(added, weekly.Late))
		if carried := g.Replica(g.Primary()).Status().Carried; carried != nil {
			t.Errorf("the source still carries %+v", carried)
		}
		time.Sleep(3 * workDelay)
		if carried := added.Replica(0).Status().Carried; carried == nil || carried.OverdueTimers != 3 {
			t.Errorf("the target carries %+v, want 3 overdue timers", carried)
		}

		must(t, g.Deploy(newRelease))
		time.Sleep(3 * workDelay)
		g.want(weekly.Report, weekly.Late, weekly.Complete)
	})
}

func TestShardThatIsAddedDuringARolloutCanBeRolledBack(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := startGroup(t, oldRelease)
		g.InitShards()
		added := g.AddShard("added", 0)
		added.StartRelease(added.AddReplica(), newRelease)
		added.TakeKeys("k")

		g.want(weekly.Add, "k", weekly.ByNew)
		must(t, added.Deploy(oldRelease))
		g.want(weekly.Add, "k", weekly.ByOld)
	})
}

// An old backup must give the idempotency record of a new method the slot of the call's key.
func TestRetryOfANewMethodRunsOnceAfterAnOldPrimaryHasMovedItsKey(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := startGroup(t, oldRelease)
		g.InitShards()
		far := g.AddShard("far", 1)
		must(t, far.Deploy(newRelease))

		canary := g.promote(newRelease)
		g.want(weekly.Record, "k", "1", "idempotency-key", "once")
		g.wantNoQuarantine()
		g.Kill(canary)
		g.Primary()
		_, err := weekly.Call(t.Context(), g.conn, weekly.Record, "other")
		if status.Code(err) != codes.Unimplemented {
			t.Errorf("the old primary has answered a new method with %v, want Unimplemented", err)
		}

		far.TakeKeys("k")
		g.want(weekly.Record, "k", "1", "idempotency-key", "once")
	})
}
