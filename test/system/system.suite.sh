# Suite: Runs the tests with real processes that need only Go, and the examples, as CI does.
# Duration: 9 minutes
# Needs: a C compiler
# Runs: ci
#
# These tests have deadlines in real time, so do not run them beside CPU-bound work.

# With the race detector, the short chaos run saturates two slow cores by itself. Beside another
# package, a replica that rejoins under its load can miss the deadline.
(cd test && $RACETEST -count=1 ./system/chaos)

# make test includes the package failover.
others=$(go -C test list ./system/... ./compat/... ./harness/... | grep -Ev '/system/(chaos|failover)$')
(cd test && $RACETEST -count=1 $others)
(cd test/compat/etcdapi && $GOTEST . ./cmd/check)
(cd examples && $GOTEST ./...)
(cd test/system/examples && $GOTEST ./...)
