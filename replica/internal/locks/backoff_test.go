package locks

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"
)

func TestBackoffSucceedsAlthoughSlowCallsOverlap(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		table, began := New(Config{}), time.Now()
		for i := range 60 { // one starts each second, and takes three
			go func() {
				time.Sleep(time.Duration(i) * time.Second)
				r := &Request{Keys: []string{fmt.Sprint(i)}}
				_ = table.Acquire(t.Context(), r)
				time.Sleep(3 * time.Second)
				table.Release(r)
			}()
		}
		synctest.Wait()
		var b Backoff
		all := new(Request)
		for b.Acquire(t.Context(), table, all) != nil {
			time.Sleep(100 * time.Millisecond)
		}
		if held, _ := table.Len(); held != 1 || time.Since(began) > 30*time.Second {
			t.Errorf("acquired all keys after %v, with %d holders", time.Since(began), held)
		}
		table.Release(all)
		time.Sleep(2 * time.Minute)
	})
}
