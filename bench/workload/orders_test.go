package workload

import "testing"

func TestOrders(t *testing.T) {
	all := runBriefly(t, Orders, "-rounds 1 -rows 10000 -calls 400")
	for _, name := range []string{
		"orders_cpu_x_raft_memdb", "orders_ordinary_cpu_x_raft_memdb", "orders_cpu_x_raft_maps",
	} {
		all.get(name)
	}
	if err := all.checkComplete(); err != nil {
		t.Error(err)
	}
}
