package lifecycle

import (
	"testing"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/orderstate"
)

func TestOnlyAProofOfALostEntryStopsAReplica(t *testing.T) {
	log := Log{Starts: []orderstate.Start{{Epoch: 4, First: 11}, {Epoch: 7, First: 21}}, Last: 30}
	proof := func(epoch, orderNum uint64) record.Proof {
		return record.Proof{Holder: "b", Group: 1, Epoch: epoch, OrderNum: orderNum}
	}
	for name, tc := range map[string]struct {
		proof  record.Proof
		change func(*Rollback)
		want   RollbackAction
	}{
		"no proof":                {want: Proceed},
		"last entry of its epoch": {proof: proof(4, 20), want: Proceed},
		"last entry":              {proof: proof(7, 30), want: Proceed},
		"before the known starts": {proof: proof(2, 10), want: Proceed},
		"superseded":              {proof: proof(4, 21), want: RecordProof},
		"after the end":           {proof: proof(7, 31), want: RecordProof},
		"unknown epoch":           {proof: proof(5, 15), want: RecordProof},
		"replaced group":          {proof(4, 21), func(r *Rollback) { r.View.Group.ID = 2 }, Proceed},
		"accepted":                {proof(4, 21), func(r *Rollback) { r.View.Group.LossAcceptedBefore = 7 }, Proceed},
		"lost after the consent": {proof(7, 31), func(r *Rollback) { r.View.Group.LossAcceptedBefore = 7 },
			RecordProof},
		"recorded": {proof(4, 21), func(r *Rollback) { r.View.Group.Proof = proof(4, 21) }, Resign},
		"deposed":  {proof(12, 40), func(r *Rollback) { r.View.Epoch = 12 }, Proceed},
		"holder has left": {record.Proof{}, func(r *Rollback) {
			r.View.Group.Proof = proof(4, 21)
			r.TakingOver = true
		}, AwaitEntries},
	} {
		r := Rollback{Epoch: 9, Log: log,
			View: record.State{Group: record.Group{ID: 1}, Epoch: 9, Replicas: []record.Replica{{Proof: tc.proof}}}}
		if tc.change != nil {
			tc.change(&r)
		}
		if got, _ := r.Next(); got != tc.want {
			t.Errorf("%s: Next() = %d, want %d", name, got, tc.want)
		}
	}
}
