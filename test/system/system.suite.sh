# Suite: Runs the tests with real processes that need only Go, and the examples, as CI does.
# Duration: 8 minutes
# Needs: a C compiler
#
# These tests have deadlines in real time, so do not run them beside CPU-bound work.

(cd test && $GOTEST -race -count=1 ./system/... ./compat/... ./harness/...)
(cd examples && $GOTEST ./...)
(cd test/system/examples && $GOTEST ./...)
