package replica_test

import "testing"

// skipIfShort marks a slow test, which make test skips. It must be the test's first statement,
// because .ci/run finds the slow tests by that, and runs them without the race detector.
func skipIfShort(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("slow; run it without -short")
	}
}
