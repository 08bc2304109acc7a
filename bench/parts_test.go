package main

import (
	"bytes"
	"fmt"
	"io"
	"net"
	"testing"

	"github.com/understudy-rpc/understudy/bench/counter"
)

func add(t *testing.T, a *adder, key string, delta int64) {
	t.Helper()
	if _, err := a.Add(t.Context(), &counter.AddRequest{Key: key, Delta: delta}); err != nil {
		t.Fatal(err)
	}
}

func TestAdderHistoryAndSnapshot(t *testing.T) {
	t.Parallel()
	a := newAdder()
	b := newAdder()
	other := newAdder()
	add(t, a, "x", 1)
	add(t, a, "y", 2)
	add(t, other, "y", 2)
	add(t, other, "x", 1)
	if a.state().Sum != other.state().Sum || a.state() == other.state() {
		t.Errorf("reordered calls: got %+v and %+v, want equal sums and different histories", a.state(), other.state())
	}
	write, err := a.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	old := a.state()
	add(t, a, "x", 1) // must not appear in the snapshot
	var snapshot bytes.Buffer
	if err := write(&snapshot); err != nil {
		t.Fatal(err)
	}
	if err := b.Restore(&snapshot); err != nil || b.state() != old {
		t.Errorf("restored %+v, want %+v; %v", b.state(), old, err)
	}
	add(t, b, "x", 1)
	if a.state() != b.state() {
		t.Errorf("restored adder has state %+v, want %+v", b.state(), a.state())
	}
}

func TestFillAddsKeysWithoutCountingCalls(t *testing.T) {
	t.Parallel()
	a := newAdder()
	old := a.state()
	a.fill(3)
	if len(a.values) != 3 || a.state() != old {
		t.Errorf("got %d keys and state %+v, want 3 keys and an unchanged state", len(a.values), a.state())
	}
}

// A process counts its own side of each connection.
func TestMeterCountsTraffic(t *testing.T) {
	t.Parallel()
	servers := newMeter(0)
	clients := newMeter(0)
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	metered := servers.listen(lis)
	defer metered.Close()
	go func() {
		conn, err := metered.Accept()
		if err != nil {
			return
		}
		defer conn.Close()
		var b [5]byte
		_, _ = io.ReadFull(conn, b[:])
		fmt.Fprint(conn, "welcome")
	}()
	conn, err := clients.dial(t.Context(), lis.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	fmt.Fprint(conn, "hello")
	if b, err := io.ReadAll(conn); string(b) != "welcome" || err != nil {
		t.Errorf("read %q, %v; want welcome", b, err)
	}
	got := clients.flows().Dialled[lis.Addr().String()]
	if got.In != 7 || got.Out != 5 || got.Writes != 1 || got.Reads == 0 {
		t.Errorf("client traffic = %+v, want 7 bytes in and 5 out", got)
	}
	if s := servers.flows().Accepted; s.In != 5 || s.Out != 7 || s.Writes != 1 {
		t.Errorf("server traffic = %+v, want 5 bytes in and 7 out", s)
	}
	if s := servers.flows().Peers; s != (traffic{}) {
		t.Errorf("peer traffic = %+v, want none", s)
	}
}

func TestCategorize(t *testing.T) {
	t.Parallel()
	const grpc, http2 = "google.golang.org/grpc", "golang.org/x/net/http2"
	for _, c := range []struct {
		want  string
		stack []string // innermost first
	}{
		{"garbage collection",
			[]string{"runtime.scanobject", "runtime.gcAssistAlloc", "runtime.mallocgc", library +
				"internal/client.(*Link).send"}},
		{"growing stacks", []string{"runtime.copystack", "runtime.newstack", library + "replica.(*Replica).Handle"}},
		{"digests and MACs",
			[]string{"crypto/sha256.block", library + "internal/wire.(*Seal).Digest", library +
				"replica.(*attachment).take"}},
		{"order: orderstate",
			[]string{"runtime.mapassign", library + "orderstate.(*Primary).Order", library + "replica.(*call).turn"}},
		{"header encoding",
			[]string{"google.golang.org/protobuf/proto.Marshal", library + "internal/wire.MarshalHeader", library +
				"transport.(*call).next"}},
		{"HTTP/2 headers: HPACK, base64, lists",
			[]string{http2 + "/hpack.(*Encoder).WriteField", grpc + "/internal/transport.(*loopyWriter).writeHeader"}},
		{"session streams",
			[]string{"google.golang.org/protobuf/proto.Marshal", grpc + ".(*clientStream).SendMsg", library +
				"internal/client.(*Link).send"}},
		{"handler execution",
			[]string{"main.(*adder).Add", nodePackage + "(*incarnation).executeLoop", grpc + ".(*Server).processRPC"}},
		{"the rest of the library",
			[]string{library + "replica/internal/core/frontend.(*call).turn",
				library + "replica/internal/core/executor.(*Method).Invoke"}},
		{"turns: executor",
			[]string{library + "replica/internal/core/executor.(*Turn).Run",
				library + "replica/internal/core/frontend.(*call).turn"}},
		{"the rest of the library",
			[]string{"context.WithCancel", library + "transport.(*call).next", grpc + ".(*ClientConn).Invoke"}},
		{"the rest of gRPC",
			[]string{"runtime.memmove", grpc + ".(*clientStream).SendMsg", library + "transport.(*call).run", grpc +
				".(*ClientConn).Invoke"}},
		{"load generator", []string{"time.now", "main.(*load).call"}},
		{elsewhere, []string{"runtime.main"}},
	} {
		if got := categorize(c.stack); got != c.want {
			t.Errorf("categorize(%v) = %q, want %q", c.stack, got, c.want)
		}
	}
}

func TestViewDetectsGroupChanges(t *testing.T) {
	t.Parallel()
	led := func(epoch uint64, members int) serverReport {
		return serverReport{Status: groupStatus{IsLeader: true, Epoch: epoch, Members: members}}
	}
	follower := serverReport{Status: groupStatus{Epoch: 7}}
	v := view{follower, led(7, 3), follower}
	if err := v.checkFormed(); err != nil || v.leader() != 1 {
		t.Errorf("got leader %d, %v; want 1, nil", v.leader(), err)
	}
	for _, other := range []view{{follower, follower, follower}, {follower, led(7, 2), follower},
		{follower, led(7, 3), led(8, 2)}} {
		if other.checkFormed() == nil {
			t.Errorf("checkFormed accepted %+v", other)
		}
	}
	if disturbed(v, v) {
		t.Error("an unchanged view counts as disturbed")
	}
	logged := follower
	logged.Status.Events++
	for _, after := range []view{{follower, follower, led(7, 3)}, {follower, led(8, 3), follower},
		{follower, led(7, 3), logged}} {
		if !disturbed(v, after) {
			t.Errorf("the change to %+v does not count as disturbed", after)
		}
	}
}
