package main

import (
	"bytes"
	"strings"
	"testing"
	"time"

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
	s, _ := findSystem("reflected")
	f, err := startFleet(t.Context(), s, streamsConfig{system: s.name}.load(), etcd.Addr)
	defer f.stop()
	if err != nil {
		t.Fatal(err)
	}
	for i, streams := range []int{3, 1, 2} {
		if _, err := f.client.request(t.Context(), command{Do: doSlowReaders, Callers: i % 2},
			requestTimeout); err != nil {
			t.Fatal(err)
		}
		r, _, err := f.burst(t.Context(), streams, 20*time.Millisecond)
		if err != nil || r.Calls < streams {
			t.Fatalf("burst made %d calls on %d streams, error %v; want at least one each", r.Calls, streams, err)
		}
	}
	if err := f.check(t.Context()); err != nil {
		t.Error(err)
	}
	if d, err := f.kill(t.Context(), 10); err != nil || d <= 0 {
		t.Errorf("kill = %v, %v; want a positive duration", d, err)
	}
}

func TestWriteRows(t *testing.T) {
	t.Parallel()
	var got bytes.Buffer
	err := writeRows(&got, "reflected", []resultRow{
		{"CPU", 20, "×%.1f", []float64{3, 1, 2}, 2},
		{"time", 0, "%.0f", []float64{301}, 300},
		{"rate", 5, "×%.2f", []float64{0.5}, 0},
	})
	if err != nil {
		t.Fatal(err)
	}
	for i, want := range []string{"plain reflected goal", "CPU 20.0 ×2.0 (×1.0 - ×3.0) ≤ ×2.0: met",
		"time - 301 (301 - 301) ≤ 300: MISSED", "rate 5.00 ×0.50 (×0.50 - ×0.50)"} {
		if line := strings.Split(got.String(), "\n")[i]; strings.Join(strings.Fields(line), " ") != want {
			t.Errorf("table row = %q, want %q", line, want)
		}
	}
}
