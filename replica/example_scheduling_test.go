package replica_test

import (
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/replica"
)

// This policy, for WithScheduling, prefers transfers and is fair within each priority.
func ExamplePolicy() {
	priority, fair := replica.ByPriority(map[string]int{"/bank.Bank/Transfer": 1}), replica.ByFairShare()
	var policy replica.Policy = func(c replica.WaitingCall) time.Duration { return priority(c) + fair(c) }

	fmt.Println(policy(replica.WaitingCall{Method: "/bank.Bank/Transfer", Queued: 3}))
	fmt.Println(policy(replica.WaitingCall{Method: "/bank.Bank/AddInterest"}))
	// Output:
	// 4.03s
	// 5s
}
