# Suite: Injects a crash or a partition at every message of each scenario.
# Duration: 15 minutes
# Needs: Go
# Runs: weekly

go -C test test -timeout 60m -v ./sim/scenario
