package workload

import (
	"io"
	"strings"
	"testing"
)

func TestKeyedWrites(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and three replicas, and restarts them")
	}
	var out strings.Builder
	if err := KeyedWrites([]string{"-duration", "1s", "-callers", "4", "-expiry=false"}, &out, io.Discard); err != nil {
		t.Fatal(err)
	}

	for _, name := range []string{"writes_per_second", "restart_replayed_age_seconds", "peak_memory_mib"} {
		if !strings.Contains(out.String(), name+"=") {
			t.Errorf("the output lacks %s:\n%s", name, &out)
		}
	}
}
