package record

import "testing"

func TestDurabilityRisesOnlyWhenAllReplicasHaveIt(t *testing.T) {
	a, b := Member{"a", 1}, Member{"b", 1}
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
