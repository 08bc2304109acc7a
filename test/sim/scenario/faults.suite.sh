# Suite: Injects a crash or a partition at every message of each scenario, and runs 1,524 network topologies.
# Duration: 15 minutes
# Needs: Go
# Runs: weekly
#
# UNDERSTUDY_QUORUM_COMMIT=1 gives quorum commit to the groups at Stable that get those faults.

go -C test test -timeout 60m -v ./sim/scenario
