package record

import "testing"

func TestDurabilityRisesOnlyWhenAllReplicasHaveIt(t *testing.T) {
	a := Member{"a", 1}
	b := Member{"b", 1}
	s := State{Group: Group{ID: 1}, Primary: a, Epoch: 1, InSync: []Member{a, b},
		Replicas: []Replica{{Member: a, Durability: "sync"}}}
	if _, err := Configure(s, s, Durability("sync")); err == nil {
		t.Error("raised the durability although an in-sync member is not registered")
	}
	s.Replicas = append(s.Replicas, Replica{Member: b, Durability: "async"})
	if _, err := Configure(s, s, Durability("sync")); err == nil {
		t.Error("raised the durability above that of an in-sync member")
	}
	c, err := Configure(s, s, Durability("async"))
	if err != nil || c.Group.Durability != "async" {
		t.Fatalf("Configure = %q, %v; want async", c.Group.Durability, err)
	}
	late := Member{"c", 1}
	c.Replicas = append(c.Replicas, Replica{Member: late})
	if _, err := AddInSync(c.State, 1, late); err == nil || c.CommonDurability() != "async" {
		t.Errorf("AddInSync without a journal = %v, with durability %q; want an error", err, c.CommonDurability())
	}
}

// The replica has checked its journal against a view from before the durability was raised.
func TestLessDurableRecoveredReplicaIsNotElected(t *testing.T) {
	old := Member{Name: "a", Incarnation: 1}
	recovered := Member{Name: "a", Incarnation: 2}
	for durability, elected := range map[string]bool{"async": false, "sync": true} {
		s := State{Group: Group{ID: 1, Durability: "sync"}, Primary: old, Epoch: 1, InSync: []Member{old},
			Replicas: []Replica{{Member: recovered, RecoveredFrom: 1, Durability: durability}}}
		if _, err := Elect(s, recovered, 1, true); (err == nil) != elected {
			t.Errorf("Elect with durability %s = %v, want success: %v", durability, err, elected)
		}
	}
}
