# Suite: Kills the primary of the chat example under open streams for DURATION (30s), and checks every line.
# Duration: 1 minute
# Needs: Go
# Runs: weekly

go -C test/system/examples/chat run . --duration "${DURATION:-30s}" ${SUITEFLAGS:-}
