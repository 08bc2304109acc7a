package formats

import (
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/internal/clock"
)

// runNanoseconds sets timers and TTLs whose times have random nanoseconds, from entries whose times
// have random microseconds. Round delays would hide a change in how either is rounded.
func runNanoseconds(r *recorder) {
	g := r.generator(77)
	for i := range 150 {
		time.Sleep(time.Duration(g.Int64N(int64(20 * time.Millisecond))))
		key := fmt.Sprint("a/", i%40)

		// Some times have passed, and some terms exceed the longest that a timer records.
		scale := pick(g, time.Microsecond, time.Millisecond, time.Second, time.Minute, 24*time.Hour)
		delay := time.Duration(g.Int64N(int64(4*scale))) - scale/2
		instant := time.Now().Add(delay).UnixNano()
		timer := pick(g, plainTimer, leaseTimer)

		set := pick(g,
			at(timer, do("timer.set-ns", key, int(delay))),
			at(timer, do("timer.at-ns", key, int(instant))),
			at(plainTable, do("row.ttl-ns", key, int(delay))),
			at(longTopic, do("topic.ttl-ns", key, int(delay))))
		r.run(set, at(timer, do("timer.due", key, 0)), at(plainTable, do("row.expiry", key, 0)))

		if i == 100 { // the outage extends the leases by their terms, and logs a step of the time
			r.awaitUpload()
			r.Stop(0)
			time.Sleep(clock.Tolerance + 123456789)
			r.Start(0)
			r.Primary()
		}
	}
	time.Sleep(5 * time.Second)
}
