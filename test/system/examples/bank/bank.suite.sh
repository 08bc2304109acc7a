# Suite: Kills the primaries of both services of the bank example under load for DURATION (30s), and audits it.
# Duration: 1 minute
# Needs: Go
# Runs: weekly

go -C test/system/examples/bank run . --duration "${DURATION:-30s}" ${SUITEFLAGS:-}
