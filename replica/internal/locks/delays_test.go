package locks

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func checkDelays(t *testing.T, table *Table, key string, want ...Delay) {
	t.Helper()
	if got := table.Delays(key); !slices.Equal(got, want) {
		t.Errorf("Delays(%q) = %v, want %v", key, got, want)
	}
}

func TestDelayContinuesBetweenAttempts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table := New(Config{})
		holder := request(table, "holder", "b")
		for range 3 {
			table.Cancel(request(table, "m", "ab"))
			time.Sleep(time.Second)
		}
		table.Free(request(table, "other", "a"))
		checkDelays(t, table, "a/1", Delay{Age: 3 * time.Second})
		checkDelays(t, table, "c")

		time.Sleep(time.Second) // the client has stopped retrying
		checkDelays(t, table, "a/1", Delay{Age: 4 * time.Second, Length: 2 * time.Second})

		time.Sleep(delayRetention)
		table.Free(holder)
		request(table, "other", "c")
		if ds := table.s.delays; len(ds.byKey) != 0 || ds.bytes != 0 {
			t.Errorf("%d keys with %d bytes remain", len(ds.byKey), ds.bytes)
		}
	})
}

func TestMovingLineIsNoLongDelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table := New(Config{})
		var line []*Request
		for range 5 {
			line = append(line, request(table, "m", "a"))
		}
		for _, r := range line[:4] {
			time.Sleep(minDelay)
			checkDelays(t, table, "a", Delay{Age: minDelay})
			table.Free(r)
		}
		checkDelays(t, table, "a")
	})
}

func TestAbandonedDelaysAreBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table := New(Config{})
		request(table, "holder", "")
		for i := range 2 * maxDelayBytes / 4000 {
			table.Cancel(request(table, "m", fmt.Sprintf("a/%04000d", i)))
		}
		if got := table.s.delays.bytes; got > maxDelayBytes {
			t.Errorf("the delays have %d bytes, want at most %d", got, maxDelayBytes)
		}
	})
}
