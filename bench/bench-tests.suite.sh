# Suite: Tests the benchmarks' own code, with short runs.
# Duration: minutes
# Needs: Linux

cd bench
$GOTEST -count=1 -p 1 ./...
