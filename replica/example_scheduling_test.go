package replica_test

import (
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/replica"
)

// This policy, for WithScheduling, prefers transfers and principals with few waiting calls.
func ExamplePolicy() {
	priority := replica.ByPriority(map[string]int{"/bank.Bank/Transfer": 1})
	fair := replica.ByFairShare()
	var policy replica.Policy = func(c replica.WaitingCall) time.Duration { return priority(c) + fair(c) }

	fmt.Println(policy(replica.WaitingCall{Method: "/bank.Bank/Transfer", Deficit: 30 * time.Millisecond}))
	fmt.Println(policy(replica.WaitingCall{Method: "/bank.Bank/AddInterest"}))
	// Output:
	// 3.97s
	// 5s
}
