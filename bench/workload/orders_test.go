package workload

import "testing"

func TestOrders(t *testing.T) {
	checkSections(t, "orders", runBriefly(t, Orders, "-windows 1 -runs 1 -rounds 1 -rows 10000 -calls 400"))
}
