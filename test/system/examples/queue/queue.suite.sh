# Suite: Kills, reshards and upgrades the queue example under load for DURATION (20s), and checks every job.
# Duration: 1 minute
# Needs: Go
# Runs: weekly

go -C test/system/examples/queue run . --duration "${DURATION:-20s}" ${SUITEFLAGS:-}
