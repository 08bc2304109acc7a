# Suite: Checks that every mutant still applies to the source and compiles. make lint includes it.
# Duration: seconds
# Needs: Go
# Runs: ci

go -C test run -tags mutants ./model/mutants -anchors
