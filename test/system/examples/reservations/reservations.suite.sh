# Suite: Runs the reservations example with TLS and journals, and restarts and kills its replicas under load for DURATION (30s).
# Duration: 1 minute
# Needs: Go
# Runs: weekly

go -C test/system/examples/reservations test -vet=off -count=1 -timeout 0 -v -duration "${DURATION:-30s}"
