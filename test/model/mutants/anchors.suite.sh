# Suite: Checks that every mutant still applies to the source and compiles. make lint includes it.
# Duration: seconds
# Needs: Go

go -C test run -tags mutants ./model/mutants -anchors
