// Package lone tests the cost of calls that do not overlap, in a group with disks: their messages
// and their latency. The tests run in fake time, where any wait for a timer is visible.
package lone
