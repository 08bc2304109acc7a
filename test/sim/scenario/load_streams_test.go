package scenario

import (
	"context"
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

const notepadEdit, notepadAdd = "/test.Notepad/Edit", "/test.Notepad/Add"

var notepadDesc = testservice.Describe("test.Notepad",
	testservice.Streaming[*notepad, *script, *script]("Edit", true, true, (*notepad).edit),
	testservice.Unary("Add", (*notepad).add))

// notepad is a service whose state is one text.
type notepad struct {
	hasTables bool
	text      string // without tables
}

func (n *notepad) Snapshot() (func(io.Writer) error, error) {
	text := n.text
	return func(w io.Writer) error {
		_, err := io.WriteString(w, text)
		return err
	}, nil
}

func (n *notepad) Restore(r io.Reader) error {
	text, err := io.ReadAll(r)
	n.text = string(text)
	return err
}

func (n *notepad) write(ctx context.Context, suffix string) string {
	if !n.hasTables {
		n.text += suffix
		return n.text
	}
	row, _ := rowTable.Get(ctx, "a")
	rowTable.Put(ctx, "a", wrapperspb.String(row.GetValue()+suffix))
	return row.GetValue() + suffix
}

func (n *notepad) add(ctx context.Context, in *script) (*script, error) {
	return wrapperspb.String(n.write(ctx, in.GetValue())), nil
}

// edit echoes each message, and then writes "+" if the message begins with that. Its cleanup writes
// ".". After the message "break" it resumes wrongly: it writes, and blocks at another point.
func (n *notepad) edit(stream grpc.ServerStream) error {
	ctx := stream.Context()
	isBroken := new(wrapperspb.BoolValue)
	understudy.StreamState(ctx, isBroken)
	defer n.write(ctx, ".")
	if isBroken.Value {
		n.write(ctx, "wrong")
		return testservice.Send(stream, "wrong")
	}

	for {
		message, err := testservice.Receive(stream)
		if err != nil {
			return err
		}
		isBroken.Value = isBroken.Value || message == "break"
		if err := testservice.Send(stream, message); err != nil {
			return err
		}
		if strings.HasPrefix(message, "+") {
			n.write(ctx, "+")
		}
	}
}

// notepadGroup has three replicas of notepad, with disks.
type notepadGroup struct {
	*understudytest.Cluster
	t         *testing.T
	conn      *grpc.ClientConn
	hasTables bool
	desc      grpc.ServiceDesc // of the replicas that start from now on
	disks     map[string]*fakedisk.Disk
}

// withNotepads runs test with and without tables.
func withNotepads(t *testing.T, test func(*notepadGroup), opts ...replica.Option) {
	t.Parallel()
	for _, hasTables := range []bool{true, false} {
		t.Run(fmt.Sprint("tables=", hasTables), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { test(newNotepadGroup(t, hasTables, opts)) })
		})
	}
}

func newNotepadGroup(t *testing.T, hasTables bool, opts []replica.Option) *notepadGroup {
	g := &notepadGroup{t: t, hasTables: hasTables, desc: notepadDesc, disks: map[string]*fakedisk.Disk{}}
	t.Cleanup(g.crashDisks)
	options := []understudytest.Option{understudytest.Logger(verbose), understudytest.ReplicaOptions(opts...),
		understudytest.EachReplica(g.options)}
	if hasTables {
		options = append(options, understudytest.Tables(rowTable))
	}

	g.Cluster = understudytest.New(t, 3, func(s grpc.ServiceRegistrar) replica.Snapshotter {
		n := &notepad{hasTables: hasTables}
		s.RegisterService(&g.desc, n)
		return n
	}, options...)
	g.conn = g.Dial("client")
	return g
}

func (g *notepadGroup) options(host string) []replica.Option {
	if g.disks[host] == nil {
		g.disks[host] = fakedisk.New(disks.Sync, time.Millisecond)
	}
	g.disks[host].Crash()
	opts := []replica.Option{replica.WithJournal(g.disks[host].Open())}
	if g.hasTables && len(g.desc.Streams) > 0 {
		opts = append(opts, replica.WithKey(notepadEdit, "row"))
	}
	return opts
}

func (g *notepadGroup) crashDisks() {
	for _, d := range g.disks {
		d.Crash()
	}
}

func (g *notepadGroup) open() rowStream {
	ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(g.t.Context(), "row", "a"), 2*time.Minute)
	g.t.Cleanup(cancel)
	stream, err := g.conn.NewStream(ctx, &notepadDesc.Streams[0], notepadEdit)
	mustSucceed(g.t, err)
	return rowStream{stream, g.t, cancel}
}

// openBroken returns a stream that has written "+", and whose handler resumes wrongly.
func (g *notepadGroup) openBroken() rowStream {
	return g.open().send("+").want("+").send("break").want("break")
}

// checkpoint makes the given replicas write a checkpoint, as they do when their disks are full.
func (g *notepadGroup) checkpoint(replicas ...int) {
	for _, i := range replicas {
		disk := g.disks[fmt.Sprint("replica", i)]
		disk.Fill(true)
		time.Sleep(101 * time.Millisecond)
		disk.Fill(false)
	}
	time.Sleep(time.Second)
}

func (g *notepadGroup) killAll() {
	time.Sleep(time.Second) // the journals receive the checksums
	for i := range 3 {
		g.Crash(i)
	}
	g.crashDisks()
	g.PowerCut(0, 1, 2)
}

func (g *notepadGroup) restartAll() {
	g.killAll()
	for i := range 3 {
		g.Start(i)
	}
}

func (g *notepadGroup) awaitReady(replicas ...int) {
	g.t.Helper()
	ctx, cancel := context.WithTimeout(g.t.Context(), 20*time.Second)
	defer cancel()
	for _, i := range replicas {
		mustSucceed(g.t, g.Replica(i).Ready(ctx))
	}
}

// wantText adds suffix to the text, and checks the result.
func (g *notepadGroup) wantText(suffix, want string) {
	g.t.Helper()
	ctx, cancel := context.WithTimeout(g.t.Context(), 20*time.Second)
	defer cancel()
	got := new(script)
	err := g.Dial("reader").Invoke(ctx, notepadAdd, wrapperspb.String(suffix), got)
	if err != nil || got.GetValue() != want {
		g.t.Fatalf("text = %q, %v; want %q", got.GetValue(), err, want)
	}
}

// wantEverywhere checks the text with each replica as the primary.
func (g *notepadGroup) wantEverywhere(want string) {
	g.t.Helper()
	time.Sleep(time.Second)
	for i := range 3 {
		g.awaitReady(0, 1, 2)
		if p := g.Primary(); p != i {
			mustSucceed(g.t, g.Replica(p).Handover(g.t.Context(), fmt.Sprint("replica", i)))
		}
		g.wantText("", want)
	}
}

// cleanup returns what the abort of a stream writes if no replica could resume its handler.
func (g *notepadGroup) cleanup() string {
	if g.hasTables {
		return "."
	}
	return ""
}

func wantCause(t testing.TB, got any, words ...string) {
	t.Helper()
	for _, word := range words {
		if !strings.Contains(fmt.Sprint(got), word) {
			t.Fatalf("got %v; want a cause with %q", got, word)
		}
	}
}

// The code that follows the Send must run exactly once too.
func TestUnreadEchoStreamSurvivesEveryLoad(t *testing.T) {
	withNotepads(t, func(g *notepadGroup) {
		var streams []rowStream
		var messages []string
		for _, size := range []int{wire.WindowSize/2 - 10, wire.WindowSize - 10, 2 * wire.WindowSize} {
			message := "+" + strings.Repeat("x", size)
			stream := g.open()
			go func() {
				for range 5 {
					stream.send(message)
				}
			}()
			streams = append(streams, stream)
			messages = append(messages, message)
		}
		time.Sleep(time.Second)
		g.checkpoint(0, 1, 2)

		g.Start(g.AddReplica())
		g.awaitReady(3)
		g.Stop(3)
		g.restartAll()
		g.awaitReady(0, 1, 2)

		for i, stream := range streams {
			for range 5 {
				stream.want(messages[i])
			}
		}
		g.wantEverywhere(strings.Repeat("+", 15))
	})
}

func TestJoinerHasOnlyTheUnresumedStreamAborted(t *testing.T) {
	withNotepads(t, func(g *notepadGroup) {
		healthy := g.open().send("1").want("1")
		broken := g.openBroken()

		g.Start(g.AddReplica())
		g.awaitReady(3)

		broken.wantCode(codes.Aborted)
		mustSucceed(g.t, g.Replica(0).Handover(g.t.Context(), "replica3"))
		healthy.send("2").want("2")
		g.wantEverywhere("+.")
	})
}

func TestJoinerOutlastsClientsThatReopenUnresumedStreams(t *testing.T) {
	withNotepads(t, func(g *notepadGroup) {
		g.openBroken()
		g.Start(g.AddReplica())
		began := time.Now()
		for pause := 10 * time.Millisecond; g.Replica(3).Status().NotReadyReason != ""; pause += pause / 8 {
			if time.Since(began) > 15*time.Second {
				g.t.Fatal(g.Replica(3).Status().NotReadyReason)
			}
			g.open().send("break")
			time.Sleep(pause)
		}
	})
}

func TestRestartAbortsUnresumedStream(t *testing.T) {
	withNotepads(t, func(g *notepadGroup) {
		healthy := g.open().send("1").want("1")
		broken := g.openBroken()
		g.checkpoint(0, 1, 2)
		healthy.send("+").want("+")
		g.wantText("u", "++u")

		for range 2 {
			g.restartAll()
			g.awaitReady(0, 1, 2)
		}

		broken.wantCode(codes.Aborted)
		healthy.send("2").want("2")
		g.wantEverywhere("++u" + g.cleanup())
	})
}

// The others replay the stream from its start, and so still have its handler.
func TestReplicasAgreeIfOnlySomeHaveAnUnresumedStream(t *testing.T) {
	for _, replicas := range [][]int{{0}, {1, 2}} {
		t.Run(fmt.Sprint(replicas), func(t *testing.T) {
			withNotepads(t, func(g *notepadGroup) {
				broken := g.openBroken()
				g.checkpoint(replicas...)

				g.restartAll()

				broken.wantCode(codes.Aborted)
				text := new(script)
				mustSucceed(g.t, g.conn.Invoke(g.t.Context(), notepadAdd, new(script), text))
				if text.Value != "+." && text.Value != "+"+g.cleanup() {
					g.t.Errorf("text = %q", text.Value)
				}
				g.wantEverywhere(text.Value)
			})
		})
	}
}

// Only tables show that a handler has written nothing, or that its cleanup writes the same again.
func TestRestartNeedsNoOperatorIfUnresumedStreamLosesNoRows(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := newNotepadGroup(t, true, nil)
		canceled := g.openBroken()
		echoing := g.openBroken()
		g.checkpoint(0, 1, 2)
		canceled.cancel()
		time.Sleep(time.Second)
		echoing.send("1").want("1").send("2").want("2")

		g.restartAll()

		_, err := testservice.Receive(echoing)
		if status.Code(err) != codes.Aborted {
			t.Errorf("got %v, want Aborted", err)
		}
		wantCause(t, err, "StreamState")
		g.wantEverywhere("++.")
	})
}

func TestRestartStopsIfUnresumedStreamLosesWrites(t *testing.T) {
	withNotepads(t, func(g *notepadGroup) {
		broken := g.openBroken()
		g.checkpoint(0, 1, 2)
		broken.send("+").want("+")

		for range 2 { // a second restart must not count as consent
			g.restartAll()
			time.Sleep(5 * time.Second)
			for i := range 3 {
				wantCause(g.t, g.Replica(i).Status().NotReadyReason, notepadEdit, "cannot resume", "promote")
			}
		}

		mustSucceed(g.t, g.Replica(g.Primary()).Promote(g.t.Context(), false))
		g.wantEverywhere("+")
		g.restartAll()
		g.wantEverywhere("+")
	})
}

func TestPassiveBackupTakesOverDespiteUnresumedStream(t *testing.T) {
	for _, standby := range []replica.Standby{replica.Warm, replica.Cold} {
		t.Run(fmt.Sprint(standby), func(t *testing.T) {
			withNotepads(t, func(g *notepadGroup) {
				broken := g.openBroken()
				g.AwaitExecuted()
				time.Sleep(time.Second)

				g.Kill(0)
				broken.wantCode(codes.Aborted)
				g.Start(0)

				if standby == replica.Warm { // it has noticed while the primary was running
					g.wantEverywhere("+.")
				} else {
					g.wantEverywhere("+" + g.cleanup())
				}
			}, replica.WithPassive(standby))
		})
	}
}

func TestRestoreAbortsUnresumedStream(t *testing.T) {
	withNotepads(t, func(g *notepadGroup) {
		g.openBroken()
		snapshot, err := g.SaveSnapshot()
		mustSucceed(g.t, err)
		restore := func() {
			g.killAll()
			clear(g.disks)
			mustSucceed(g.t, g.RestoreSnapshot(0, snapshot)())
		}

		restore()
		g.wantText("", "+"+g.cleanup())

		g.desc.Streams = nil // a release without the method
		restore()
		g.wantText("", "+")
	})
}

func TestRestoreReportsAtOnceThatUnresumedStreamLosesWrites(t *testing.T) {
	withNotepads(t, func(g *notepadGroup) {
		broken := g.openBroken()
		g.checkpoint(1)
		broken.send("+").want("+")
		g.killAll()
		old := g.disks["replica1"]
		defer old.Crash()
		clear(g.disks)

		wantCause(g.t, g.RestoreJournal(0, old.Open())(), notepadEdit, "cannot resume", "promote")
		wantCause(g.t, g.Replica(0).Status().NotReadyReason, notepadEdit)

		mustSucceed(g.t, g.Replica(0).Promote(g.t.Context(), false))
		g.wantText("", "+")

		g.Kill(0) // the restart needs no second promotion
		g.Start(0)
		g.awaitReady(0)
	})
}

// The log has no abort for a handler that has returned, and its session ends later.
func TestUnresumedStreamHasEndedSinceTheCheckpoint(t *testing.T) {
	withNotepads(t, func(g *notepadGroup) {
		broken := g.openBroken()
		g.checkpoint(0, 1, 2)
		mustSucceed(g.t, broken.CloseSend())
		broken.wantCode(codes.Unknown)
		mustSucceed(g.t, g.conn.Close())
		time.Sleep(time.Second)

		if g.hasTables { // the handler's error has rolled its cleanup back, so the restart loses nothing
			g.wantText("", "+")
			g.restartAll()
			g.wantEverywhere("+")
			return
		}

		g.restartAll()
		time.Sleep(5 * time.Second)
		backup := g.Replica((g.Primary() + 1) % 3) // status names every replica
		wantCause(g.t, backup.Status().NotReadyReason, notepadEdit, "promote")

		ctx, cancel := context.WithTimeout(g.t.Context(), 20*time.Second)
		defer cancel()
		mustSucceed(g.t, backup.Promote(ctx, false))
		g.wantEverywhere("+")
	})
}

func TestReplicaThatHasTheWritesOfAnUnresumedStreamServes(t *testing.T) {
	withNotepads(t, func(g *notepadGroup) {
		broken := g.openBroken()
		g.checkpoint(0, 1)
		broken.send("+").want("+")

		g.restartAll()

		g.wantEverywhere("++.")
	})
}

func TestHandlerThatPanicsWhileItResumesIsAborted(t *testing.T) {
	withNotepads(t, func(g *notepadGroup) {
		stream := g.open().send("+").want("+")
		g.checkpoint(0, 1, 2)
		edit := notepadDesc.Streams[0]
		edit.Handler = func(_ any, s grpc.ServerStream) error {
			understudy.StreamState(s.Context(), new(wrapperspb.BoolValue))
			panic("cannot resume")
		}
		g.desc.Streams = []grpc.StreamDesc{edit}

		g.restartAll()

		stream.wantCode(codes.Aborted)
		g.wantEverywhere("+")
	})
}
