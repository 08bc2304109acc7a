package simulation

import (
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/replica"
)

func TestMissedEpoch(t *testing.T) {
	// Epoch 3 discards entries of epoch 2 that were never acknowledged.
	failovers := []replica.Failover{
		{Epoch: 2, FirstOrderNum: 20, ServingAt: time.Unix(0, 10_500)},
		{Epoch: 3, FirstOrderNum: 15, ServingAt: time.Unix(0, 30_500)},
	}
	tests := []struct {
		name   string
		read   Reply
		missed uint64
	}{
		{"before every takeover", Reply{Now: 9, OrderNum: 1}, 0},
		{"possibly before epoch 2", Reply{Now: 10, OrderNum: 1}, 0},
		{"stale in epoch 2", Reply{Now: 11, OrderNum: 18}, 2},
		{"current in epoch 2", Reply{Now: 11, OrderNum: 19}, 0},
		{"stale just before epoch 3", Reply{Now: 29, OrderNum: 14}, 2},
		{"possibly in epoch 3", Reply{Now: 30, OrderNum: 14}, 0},
		{"stale in either epoch", Reply{Now: 30, OrderNum: 13}, 2},
		{"stale in epoch 3", Reply{Now: 31, OrderNum: 13}, 3},
	}
	for _, tt := range tests {
		f, stale := missedEpoch(tt.read, failovers)
		if f.Epoch != tt.missed || stale != (tt.missed != 0) {
			t.Errorf("%s: missedEpoch() = epoch %d, %v; want epoch %d", tt.name, f.Epoch, stale, tt.missed)
		}
	}
}
