// Package rollback deploys a canary with new tables, timers, tasks, topics and methods among real
// processes under load. It kills the canary, rolls it back, and deploys it again.
package rollback
