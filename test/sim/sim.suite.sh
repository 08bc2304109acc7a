# Suite: Runs a sample of every test in sim, model and arch, as CI does.
# Duration: 10 minutes
# Needs: Go
# Runs: ci
#
# SEEDS and EVERY set the size of the sample. These tests are CPU-bound, and the race detector slows
# them about tenfold, so only the suite race uses it.

cd test
$GOTEST -count=1 ./sim/... ./model/... ./arch/...
