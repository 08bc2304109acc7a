package understudytest_test

// This example is written as a test because testing/synctest requires a *testing.T.

import (
	"testing"
	"testing/synctest"

	"github.com/understudy-rpc/understudy/understudytest"
)

func TestExample(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerCounter)
		conn := c.Dial("client")
		before, err := add(t.Context(), conn, "apples")
		if err != nil {
			t.Fatal(err)
		}
		c.Kill(c.Primary())
		after, err := add(t.Context(), conn, "apples")
		if err != nil {
			t.Fatal(err)
		}
		if before != 1 || after != 2 {
			t.Errorf("count = %d before and %d after the failover, want 1 and 2", before, after)
		}
	})
}
