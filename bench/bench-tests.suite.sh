# Suite: Tests the benchmarks' own code, with short runs.
# Duration: 6 minutes
# Needs: Linux
# Runs: nightly

cd bench
$GOTEST -count=1 -p 1 ./...
