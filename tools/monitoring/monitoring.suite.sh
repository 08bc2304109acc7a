# Suite: Tests the alerts and the dashboard in docs/monitoring.
# Duration: 1 minute
# Needs: Go
# Runs: nightly

go -C tools/monitoring test -count=1 ./...
