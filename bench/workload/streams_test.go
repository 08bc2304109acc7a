package workload

import (
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// Streaming load works with and without a slow reader, and resumes after the primary is killed.
func TestStreams(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and four processes")
	}
	etcd, err := etcdnode.Start(t.Context(), etcdnode.Config{})
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := etcd.Stop(); err != nil {
			t.Error(err)
		}
	}()
	s, _ := system.Find("reflected")
	f, err := fleet.Start(t.Context(), s, streamsConfig{system: s.Name}.load().Config, etcd.Addr)
	defer f.Stop()
	if err != nil {
		t.Fatal(err)
	}
	for i, streams := range []int{3, 1, 2} {
		if _, err := f.Client.Request(t.Context(), control.Command{Do: control.DoSlowReaders, Callers: i % 2},
			control.RequestTimeout); err != nil {
			t.Fatal(err)
		}
		r, _, err := f.Burst(t.Context(), streams, 20*time.Millisecond)
		if err != nil || r.Calls < streams {
			t.Fatalf("burst made %d calls on %d streams, error %v; want at least one each", r.Calls, streams, err)
		}
	}
	if err := f.Check(t.Context()); err != nil {
		t.Error(err)
	}
	if d, err := kill(t.Context(), f, 10); err != nil || d <= 0 {
		t.Errorf("kill = %v, %v; want a positive duration", d, err)
	}
}
