# Suite: Runs the locks example through kills and an outage for DURATION (30s), and checks every grant.
# Duration: 1 minute
# Needs: Go
# Runs: weekly

go -C test/system/examples/locks run . --duration "${DURATION:-30s}" ${SUITEFLAGS:-}
