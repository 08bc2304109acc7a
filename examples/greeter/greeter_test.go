package main

import (
	"bytes"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// TestGreeterSurvives kills the primary between two calls and checks that the count is preserved.
func TestGreeterSurvives(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			g := newGreeter()
			helloworld.RegisterGreeterServer(s, g)
			return g
		})
		client := helloworld.NewGreeterClient(c.Dial("client"))
		for n, want := range []string{"Hello Ada, greeting 1", "Hello Ada, greeting 2"} {
			reply, err := client.SayHello(t.Context(), &helloworld.HelloRequest{Name: "Ada"})
			if err != nil || reply.GetMessage() != want {
				t.Errorf("call %d: %q, %v", n, reply.GetMessage(), err)
			}
			c.Kill(c.Primary())
		}
	})
}

func greet(t *testing.T, g *greeter, name string) uint64 {
	t.Helper()
	reply, err := g.SayHello(t.Context(), &helloworld.HelloRequest{Name: name})
	if err != nil {
		t.Fatal(err)
	}
	n, err := strconv.ParseUint(strings.TrimPrefix(reply.GetMessage(), "Hello "+name+", greeting "), 10, 64)
	if err != nil {
		t.Fatal(err)
	}
	return n
}

func TestSayHelloCountsEachName(t *testing.T) {
	t.Parallel()
	g := newGreeter()
	var got []string
	for _, name := range []string{"ann", "ben", "ann", "ann", "ben"} {
		got = append(got, fmt.Sprint(name, greet(t, g, name)))
	}
	if diff := cmp.Diff([]string{"ann1", "ben1", "ann2", "ann3", "ben2"}, got); diff != "" {
		t.Error(diff)
	}
	if _, err := g.SayHello(t.Context(), &helloworld.HelloRequest{}); status.Code(err) != codes.InvalidArgument {
		t.Errorf("empty name: got %v, want InvalidArgument", err)
	}
	if diff := cmp.Diff(map[string]uint64{"ann": 3, "ben": 2}, g.counts); diff != "" {
		t.Error(diff)
	}
}

func TestRestoreReplacesTheState(t *testing.T) {
	t.Parallel()
	from, to := newGreeter(), newGreeter()
	greet(t, from, "ann")
	greet(t, from, "ann")
	greet(t, to, "ben")
	write, err := from.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	greet(t, from, "ann") // must not appear in the snapshot
	var b bytes.Buffer
	if err := write(&b); err != nil {
		t.Fatal(err)
	}
	if err := to.Restore(&b); err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(map[string]uint64{"ann": 2}, to.counts); diff != "" {
		t.Error(diff)
	}
	if n := greet(t, to, "ann"); n != 3 {
		t.Errorf("the next greeting is number %d, want 3", n)
	}
}

// A replica that joins a new group restores an empty snapshot.
func TestRestoreEmptySnapshot(t *testing.T) {
	t.Parallel()
	write, err := newGreeter().Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	var b bytes.Buffer
	if err := write(&b); err != nil {
		t.Fatal(err)
	}
	g := newGreeter()
	greet(t, g, "ann")
	if err := g.Restore(&b); err != nil {
		t.Fatal(err)
	}
	if n := greet(t, g, "ann"); n != 1 {
		t.Errorf("the first greeting is number %d, want 1", n)
	}
}

func TestInvalidSnapshotLeavesStateUnchanged(t *testing.T) {
	t.Parallel()
	for _, bad := range []string{"", "null", "[]", `{"ann":`, `{"ann":-1}`, `{"ann":"1"}`} {
		g := newGreeter()
		greet(t, g, "ann")
		if err := g.Restore(strings.NewReader(bad)); err == nil {
			t.Errorf("Restore(%q) was accepted", bad)
		}
		if diff := cmp.Diff(map[string]uint64{"ann": 1}, g.counts); diff != "" {
			t.Errorf("Restore(%q) changed the state: %s", bad, diff)
		}
	}
}

// The snapshot is written concurrently with later calls and must not include them. This test is
// most effective with the race detector.
func TestSnapshotExcludesLaterCalls(t *testing.T) {
	t.Parallel()
	g := newGreeter()
	greet(t, g, "ann")
	write, err := g.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	var b bytes.Buffer
	var writing sync.WaitGroup
	writing.Go(func() {
		if err := write(&b); err != nil {
			t.Error(err)
		}
	})
	for i := range 1000 {
		greet(t, g, fmt.Sprint("ann", i%10))
	}
	writing.Wait()
	if got := strings.TrimSpace(b.String()); got != `{"ann":1}` {
		t.Errorf("snapshot = %s, want only the first greeting", got)
	}
}
