package tables

import "testing"

// If this test fails, an upgrade would make every pending task pay again. Fix the change, and not
// the test. The values come from: printf '4:bank6:payout5:ada/1' | sha256sum
func TestIdempotencyKeyOfATaskIsFrozen(t *testing.T) {
	task := &Task{Name: "payout"}
	for key, want := range map[string]string{
		"ada/1":     "678e6eea916ead5e53c87583e2be0a5a",
		"\xff/\xc3": "5a2e4477494051a8449945133fb458b5",
	} {
		if got := task.IdempotencyKey("bank", key); got != want {
			t.Errorf("IdempotencyKey(bank, %q) = %s, want %s", key, got, want)
		}
	}
}
