# Suite: Tests the alerts and the dashboard in docs/monitoring.
# Duration: minutes
# Needs: Go
# Runs: nightly

go -C tools/monitoring test -count=1 ./...
