package formats

import (
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
)

// The programs in this file reach the idempotency records of protocol 3.

// expiryEdits give each rule of a RecordExpiry work; "many" and "expired" exceed one step.
var expiryEdits = map[string]edit{
	"many":      addRecords(110_000, 0, time.Hour),
	"large":     addRecords(1100, 64<<10, time.Hour),
	"expired":   addRecords(7000, 0, 25*time.Hour),
	"a-day-old": ageRecords(24*time.Hour - time.Minute),
}

// runRecordExpiry fills a quarter of the quota with records, and lets them become old.
func runRecordExpiry(r *recorder) {
	call := func(key string, pairs ...string) {
		r.call("Run", onA(do("turn.pad", "", 2000)), append(pairs, "idempotency-key", key)...)
	}
	retry := func() {
		call("task", wire.TaskKey, wire.TaskMark)
		call("0")
	}

	retry()
	for i := range 20 {
		call(fmt.Sprint(i))
	}

	// These retries add no record, so only the primary's entries expire any.
	r.beginEdits()
	retry()
	time.Sleep(150 * time.Second)
	retry()
}

// runTaskRecords makes calls with the mark of a task before and after the activation of protocol 3,
// and then moves their records to another shard.
func runTaskRecords(r *recorder) {
	call := func(key string, s *script) { r.call("Run", s, "idempotency-key", key, wire.TaskKey, wire.TaskMark) }
	callAll := func() {
		call("old", onA(observe))
		call("new", onA(observe))
		r.call("Run", onA(observe), "idempotency-key", "new")
	}

	// The mark of a stock client reaches the log under protocol 2, where it must have no effect.
	conn := r.conn
	r.conn = r.DialStock("stock", []int{0})
	call("old", onA(observe))
	r.background(func() { call("parked", on("p", do("effect.do", "slow", 20_000))) })
	r.conn = conn
	r.activate()

	callAll()
	r.background(func() { call("parked later", on("q", do("effect.do", "slow", 20_000))) })
	r.restart()
	time.Sleep(time.Minute)

	r.InitShards()
	r.AddShard("other", 1).TakeKeys("a")
	callAll()
}
