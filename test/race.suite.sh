# Suite: Runs the CPU-bound tests, the examples and the benchmarks' tests with the race detector.
# Duration: 70 minutes
# Needs: a C compiler
# Runs: weekly

(cd bench && $GOTEST -race ./...)
(cd examples && $GOTEST -race ./...)
(cd test/compat/etcdapi && $GOTEST -race ./...)
(cd test/system/examples && $GOTEST -race ./...)
(cd test && $GOTEST -race -timeout 120m ./sim/... ./model/... ./arch/...)
UNDERSTUDY_LOAD=crowded $GOTEST -race -timeout 60m ./replica
