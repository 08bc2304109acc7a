package formats

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/restore"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// stamper is a service whose output depends on the protocol of its calls, as that of the library
// does once a protocol has changed what an entry does.
type stamper struct {
	notebook               // the state, unless the service has tables
	release  chan struct{} // closing it ends the side effect of Park
}

const (
	stamperStamp = "/formats.Stamper/Stamp"
	stamperPark  = "/formats.Stamper/Park"
	stamperChat  = "/formats.Stamper/Chat"
)

var stamperDesc = testservice.Describe("formats.Stamper",
	testservice.Unary("Stamp", (*stamper).stamp),
	testservice.Unary("Park", (*stamper).park),
	testservice.Streaming[*stamper, *text, *text]("Chat", true, true, (*stamper).chat))

// stamp appends the call's protocol to the state, and returns the state.
func (s *stamper) stamp(ctx context.Context, key *text) (*text, error) {
	env := turn.FromContext(ctx)
	if env.Tx == nil {
		s.notes += fmt.Sprint(env.Protocol)
		return wrapperspb.String(s.notes), nil
	}

	row, _ := rows.Get(ctx, understudy.Path(key.Value))
	row = wrapperspb.String(fmt.Sprint(row.GetValue(), env.Protocol))
	rows.Put(ctx, understudy.Path(key.Value), row)
	return row, nil
}

// park stamps after a side effect.
func (s *stamper) park(ctx context.Context, key *text) (*text, error) {
	_, err := understudy.SideEffect(ctx, "wait", func(ctx context.Context) ([]byte, error) {
		select {
		case <-s.release:
		case <-ctx.Done():
		}
		return nil, ctx.Err()
	})
	if err != nil {
		return nil, err
	}
	return s.stamp(ctx, key)
}

// chat stamps for each message.
func (s *stamper) chat(stream grpc.ServerStream) error {
	understudy.StreamState(stream.Context(), new(text))
	for {
		key := new(text)
		if err := stream.RecvMsg(key); err != nil {
			return err
		}
		reply, _ := s.stamp(stream.Context(), key) // it never fails
		if err := stream.SendMsg(reply); err != nil {
			return err
		}
	}
}

func registerStamper(r grpc.ServiceRegistrar) replica.Snapshotter {
	r.RegisterService(&stamperDesc, new(stamper))
	return nil
}

func registerStamperWithState(r grpc.ServiceRegistrar) replica.Snapshotter {
	s := new(stamper)
	r.RegisterService(&stamperDesc, s)
	return s
}

// keyedStamper returns the options for a stamper with tables.
func keyedStamper(more ...replica.Option) []understudytest.Option {
	for _, method := range []string{stamperStamp, stamperPark, stamperChat} {
		more = append(more, replica.WithKey(method, "value"))
	}
	return []understudytest.Option{understudytest.Tables(rows), understudytest.ReplicaOptions(more...)}
}

// useBuild sets the newest protocol of the replicas and clients that start from now on.
func useBuild(t *testing.T, protocol uint32) {
	previous := wire.Protocol
	wire.Protocol = protocol
	t.Cleanup(func() { wire.Protocol = previous })
}

// restartEach restarts the three replicas of c, one at a time.
func restartEach(c *understudytest.Cluster) {
	for i := range 3 {
		c.Stop(i)
		c.Start(i)
		c.AwaitInSync(3)
	}
}

// killWithDisks kills replicas of c. The cluster does not know their disks, so Kill alone could let
// a replica replace its log with a checkpoint while it stops.
func killWithDisks(c *understudytest.Cluster, d disks, replicas ...int) {
	for _, i := range replicas {
		c.Crash(i)
		d[fmt.Sprint("replica", i)].Crash()
	}
	for _, i := range replicas {
		c.Kill(i)
	}
}

// finalize activates a protocol, like understudyctl finalize-upgrade.
func finalize(t *testing.T, c *understudytest.Cluster, protocol uint32) error {
	t.Helper()
	c.Primary()
	primary, _ := c.View().Locate(c.View().Primary)
	conn, err := grpc.NewClient("passthrough:///"+primary.PeerAddr,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(c.Network().Dialer("operator")))
	check(t, err)
	defer conn.Close()

	_, err = pb.NewAdminClient(conn).Handover(t.Context(), &pb.HandoverRequest{Group: c.Group(), Protocol: protocol})
	return err
}

// wantNoMismatch checks that the three replicas of c have replayed the log as it was executed.
func wantNoMismatch(t *testing.T, c *understudytest.Cluster) {
	t.Helper()
	c.AwaitInSync(3)
	time.Sleep(2 * time.Second) // for the primary's digests
	for i := range 3 {
		if s := c.Replica(i).Status(); s.Quarantine != "" || s.Mismatches > 0 {
			t.Errorf("replica %d has %d mismatches; quarantine: %q", i, s.Mismatches, s.Quarantine)
		}
	}
}

// A client of the old build makes all calls, so it neither blocks the activation nor notices it.
func TestEntriesKeepTheirProtocol(t *testing.T) {
	for name, service := range map[string]struct {
		register func(grpc.ServiceRegistrar) replica.Snapshotter
		opts     []understudytest.Option
	}{
		"tables":       {registerStamper, keyedStamper()},
		"primary-only": {registerStamper, keyedStamper(replica.WithPrimaryOnly(stamperStamp))},
		"warm backups": {registerStamper, keyedStamper(replica.WithPassive(replica.Warm))},
		"cold backups": {registerStamper, keyedStamper(replica.WithPassive(replica.Cold))},
		"snapshotter":  {registerStamperWithState, nil},
		"log replay":   {registerStamper, []understudytest.Option{understudytest.LogReplay(1 << 20)}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { upgradeAndReplay(t, service.register, service.opts) })
		})
	}
}

// upgradeAndReplay begins with protocol 8, so that no default can pass for the group's first one.
func upgradeAndReplay(
	t *testing.T, register func(grpc.ServiceRegistrar) replica.Snapshotter, opts []understudytest.Option,
) {
	useBuild(t, 8)
	d := newDisks(t)
	c := understudytest.New(t, 3, register, append(opts, d.option())...)
	conn := c.Dial("client")
	stamp := func(want string) {
		t.Helper()
		wantReply(t.Context(), t, conn, stamperStamp, "k", want)
		wantNoMismatch(t, c)
	}
	stamp("8")

	useBuild(t, 9)
	restartEach(c)
	stamp("88")
	check(t, finalize(t, c, 9))
	stamp("889")

	// The journals span both protocols, and the record has only the later one.
	killWithDisks(c, d, 0, 1, 2)
	contents, err := d.open("replica0").Load()
	check(t, err)
	var file bytes.Buffer
	check(t, restore.WriteJournal(&file, contents))
	for i := range 3 {
		c.Start(i)
	}
	stamp("8899")

	// These replicas start from checkpoints that follow the activation.
	restartEach(c)
	stamp("88999")

	path := filepath.Join(t.TempDir(), "journal.snap")
	check(t, os.WriteFile(path, file.Bytes(), 0o600))
	last := ""
	for step := range understudytest.ReplayFile(t, path, register, opts...) {
		if reply, ok := step.Reply.(*text); ok {
			last = reply.Value
		}
	}
	if last != "889" {
		t.Errorf("the last reply of ReplayFile is %q, want 889", last)
	}

	restored := understudytest.New(t, 0, register, opts...)
	check(t, restored.RestoreSnapshot(restored.AddReplica(), file.Bytes())())
	if got := restored.View().Group.Protocol; got != 9 {
		t.Errorf("the restored group has protocol %d, but its log has activated 9", got)
	}
	wantReply(t.Context(), t, restored.Dial("client"), stamperStamp, "k", "8899")
}

func TestEarlierSnapshotContinuesWithTheProtocolOfTheReplacedGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		useBuild(t, 8)
		old := understudytest.New(t, 1, registerStamper, keyedStamper()...)
		wantReply(t.Context(), t, old.Dial("client"), stamperStamp, "k", "8")
		snapshot, err := old.SaveSnapshot()
		check(t, err)

		useBuild(t, 9)
		c := understudytest.New(t, 1, registerStamper, keyedStamper()...)
		c.Kill(0)
		check(t, c.RestoreSnapshot(0, snapshot)())
		wantReply(t.Context(), t, c.Dial("client"), stamperStamp, "k", "89")
	})
}

// The primary fails once the record has the next protocol, while a call and a stream are open.
func TestOpenCallsKeepTheirProtocolThroughFailoverAndJoin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		release := make(chan struct{})
		useBuild(t, 8)
		c := understudytest.New(t, 3, func(r grpc.ServiceRegistrar) {
			r.RegisterService(&stamperDesc, &stamper{release: release})
		}, keyedStamper()...)
		useBuild(t, 9)
		restartEach(c)

		conn := c.Dial("client")
		withKey := metadata.AppendToOutgoingContext(t.Context(), "value", "chat")
		stream, err := conn.NewStream(withKey, &stamperDesc.Streams[0], stamperChat)
		check(t, err)
		chat := func(want string) {
			t.Helper()
			check(t, stream.SendMsg(wrapperspb.String("chat")))
			reply := new(text)
			check(t, stream.RecvMsg(reply))
			if reply.Value != want {
				t.Errorf("the stream has received %q, want %q", reply.Value, want)
			}
		}
		chat("8")

		parked := make(chan struct{})
		go func() {
			defer close(parked)
			wantReply(t.Context(), t, conn, stamperPark, "park", "8")
		}()
		time.Sleep(time.Second)

		first := c.Primary()
		c.Store().Tamper(c.Group(), func(s *election.State) { s.Group.Protocol = 9 })
		time.Sleep(time.Second)
		wantReply(t.Context(), t, conn, stamperStamp, "k", "8") // the record alone changes nothing
		c.Kill(first)
		wantReply(t.Context(), t, conn, stamperStamp, "k", "89")

		c.Start(first) // restores both open calls from a checkpoint
		c.AwaitInSync(3)
		close(release)
		<-parked
		chat("88")
		wantReply(t.Context(), t, conn, stamperStamp, "park", "89")
		wantNoMismatch(t, c)
	})
}

func TestAddedShardTakesTheProtocolOfItsService(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		useBuild(t, 8)
		c := understudytest.New(t, 3, registerStamper, keyedStamper()...)
		addShard := func(name string, n int, want uint32) *understudytest.Cluster {
			t.Helper()
			shard := c.AddShard(name, n)
			if got := shard.View().Group.Protocol; got != want {
				t.Fatalf("shard %s has protocol %d, want %d", name, got, want)
			}
			return shard
		}

		useBuild(t, 9)
		restartEach(c)
		early := addShard("early", 2, 8) // the service has no shard map yet
		c.InitShards()
		conn := c.Dial("client")

		added := addShard("added", 1, 8)
		added.TakeKeys("k")
		wantReply(t.Context(), t, conn, stamperStamp, "k", "8")
		added.Drain()
		early.TakeKeys("k")
		wantReply(t.Context(), t, conn, stamperStamp, "k", "88")

		check(t, finalize(t, c, 9))
		addShard("between", 1, 8)
		check(t, finalize(t, early, 9))
		addShard("late", 1, 9).TakeKeys("k")
		wantReply(t.Context(), t, conn, stamperStamp, "k", "889")

		for _, unsupported := range []uint32{8, 11} {
			useBuild(t, unsupported)
			refused := c.AddShard(fmt.Sprint("build", unsupported), 0)
			refused.Start(refused.AddReplica())
			if err := refused.AwaitExit(0); !errors.As(err, new(*replica.IncompatibleError)) {
				t.Errorf("a shard of build %d has exited with %v, want an IncompatibleError", unsupported, err)
			}
		}
	})
}

func TestRestoreIntoAnEmptyStoreDoesNotFinalizeAnUpgrade(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		useBuild(t, 7)
		snapshot, err := understudytest.New(t, 1, registerStamper, keyedStamper()...).SaveSnapshot()
		check(t, err)

		useBuild(t, 9)
		for _, reserved := range []uint32{7, 9, 10} { // depends on the release of understudyctl
			c := understudytest.New(t, 0, registerStamper, keyedStamper()...)
			_, err := restore.Reservation{Protocol: reserved}.Create(t.Context(), c.Store().Client(c.Group()), c.View())
			check(t, err)
			check(t, c.RestoreSnapshot(c.AddReplica(), snapshot)())
			wantReply(t.Context(), t, c.Dial("client"), stamperStamp, "k", "8")
		}
	})
}

func TestReplacementOfALostShardDoesNotFinalizeAnUpgrade(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		useBuild(t, 9)
		for others := range 2 { // without and with a shard that has protocol 9
			shard := understudytest.New(t, others, registerStamper, keyedStamper()...).AddShard("lost", 0)
			check(t, shard.ReplaceGroup(shard.AddReplica(), 0xdead))
			if got := shard.View().Group.Protocol; got != 8 {
				t.Errorf("with %d other shards, the protocol is %d, want 8", others, got)
			}
		}
	})
}

func TestRestoreBesideAFinalizedShardDoesNotFinalizeAnUpgrade(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		useBuild(t, 8)
		original := understudytest.New(t, 1, registerStamper, keyedStamper()...).AddShard("lost", 1)
		snapshot, err := original.SaveSnapshot()
		check(t, err)

		useBuild(t, 9)
		shard := understudytest.New(t, 1, registerStamper, keyedStamper()...).AddShard("lost", 0)
		check(t, shard.RestoreSnapshot(shard.AddReplica(), snapshot)())
		if got := shard.View().Group.Protocol; got != 8 {
			t.Errorf("the restored shard has protocol %d, want 8", got)
		}
	})
}

func protocolOf(ctx context.Context) *text {
	return wrapperspb.String(fmt.Sprint(turn.FromContext(ctx).Protocol))
}

// readerDesc is global because Describe panics if a repeated test registers the service again.
var readerDesc = testservice.Describe("formats.Reader",
	testservice.Unary("Get", func(_ *stamper, ctx context.Context, _ *text) (*text, error) {
		return protocolOf(ctx), nil
	}),
	testservice.Streaming[*stamper, *text, *text]("Watch", false, true,
		func(_ *stamper, s grpc.ServerStream) error { return s.SendMsg(protocolOf(s.Context())) }).ReadOnly())

func TestCallsWithoutAnEntryHaveAProtocol(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const get, watch = "/formats.Reader/Get", "/formats.Reader/Watch"

		useBuild(t, 8)
		c := understudytest.New(t, 1, func(r grpc.ServiceRegistrar) { r.RegisterService(&readerDesc, new(stamper)) },
			understudytest.Tables(rows), understudytest.ReplicaOptions(replica.WithReadOnly(get)))
		conn := c.Dial("client")
		wantReply(t.Context(), t, conn, get, "k", "8")

		stream, err := conn.NewStream(t.Context(), &readerDesc.Streams[0], watch)
		check(t, err)
		check(t, stream.SendMsg(new(text)))
		reply := new(text)
		check(t, stream.RecvMsg(reply))
		if reply.Value != "8" {
			t.Errorf("the read-only stream has protocol %s, want 8", reply.Value)
		}
	})
}

func TestOnlyReplicaActivatesWhileItServes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		useBuild(t, 8)
		d := newDisks(t)
		c := understudytest.New(t, 1, registerStamper, append(keyedStamper(), d.option())...)
		conn := c.Dial("client")
		wantReply(t.Context(), t, conn, stamperStamp, "k", "8")
		if err := finalize(t, c, 9); err == nil {
			t.Error("a replica has activated a protocol that it lacks")
		}

		useBuild(t, 9)
		c.Stop(0)
		c.Start(0)
		c.Primary()

		// Each reply has the protocols of all calls so far, so the replay must repeat every one.
		var last string
		var load sync.WaitGroup
		load.Go(func() {
			for !strings.HasSuffix(last, "99") && len(last) < 1000 {
				reply := new(text)
				if err := conn.Invoke(t.Context(), stamperStamp, wrapperspb.String("k"), reply); err != nil {
					t.Error(err)
					return
				}
				last = reply.Value
			}
		})
		check(t, finalize(t, c, 9))
		load.Wait()

		killWithDisks(c, d, 0)
		c.Start(0)
		wantReply(t.Context(), t, conn, stamperStamp, "k", last+"9")
		for range 2 {
			c.Start(c.AddReplica())
		}
		wantNoMismatch(t, c)
	})
}

func TestStoppedGroupSkipsReleases(t *testing.T) {
	for name, stop := range map[string]func(*understudytest.Cluster, disks){
		"crash": func(c *understudytest.Cluster, d disks) { killWithDisks(c, d, 0, 1, 2) },
		"graceful stop": func(c *understudytest.Cluster, _ disks) {
			for i := range 3 {
				c.Stop(i)
			}
		},
	} {
		t.Run(name, func(t *testing.T) { synctest.Test(t, func(t *testing.T) { skipReleases(t, stop) }) })
	}
}

func skipReleases(t *testing.T, stop func(*understudytest.Cluster, disks)) {
	useBuild(t, 2)
	d := newDisks(t)
	c := understudytest.New(t, 3, registerStamper, append(keyedStamper(), d.option())...)
	conn := c.Dial("client")
	wantRefusal := func(build uint32) {
		t.Helper()
		previous := wire.Protocol
		backup := (c.Primary() + 1) % 3
		c.Stop(backup)
		useBuild(t, build)
		c.Start(backup)
		if err := c.AwaitExit(backup); err == nil || !strings.Contains(err.Error(), "stop all replicas") {
			t.Errorf("beside build %d, build %d has exited with %v, want a refusal", previous, build, err)
		}

		useBuild(t, previous)
		c.Start(backup)
		c.AwaitInSync(3)
	}
	wantRefusal(5)
	wantReply(t.Context(), t, conn, stamperStamp, "k", "2")

	stop(c, d)
	time.Sleep(time.Minute) // until the registrations have expired
	useBuild(t, 5)
	for i := range 3 {
		c.Start(i)
	}
	c.AwaitInSync(3)
	conn = c.Dial("later")
	wantReply(t.Context(), t, conn, stamperStamp, "k", "22")
	wantRefusal(2)

	for protocol := uint32(3); protocol <= 5; protocol++ {
		check(t, finalize(t, c, protocol))
	}
	wantReply(t.Context(), t, conn, stamperStamp, "k", "225")
	wantNoMismatch(t, c)
}

func TestGoldenFilesAreReadableAfterSeveralReleases(t *testing.T) {
	useBuild(t, wire.Protocol+2)
	checkGolden(t, goldenDir(format.FirstProtocol))
}
