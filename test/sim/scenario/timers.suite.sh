# Suite: Fires a million timers across a failover, and again after a drain.
# Duration: 6 minutes
# Needs: Go
# Runs: weekly

go -C test test -count=1 -timeout 30m -parallel 1 -run 'TestManyTimers|TestPeriodicTimers' ./sim/scenario -timers 1000000
