# Suite: Tests the benchmarks' own code, with short runs.
# Duration: 7 minutes
# Needs: Linux, micromamba
# Runs: nightly

cd bench
$GOTEST -count=1 -p 1 ./...
