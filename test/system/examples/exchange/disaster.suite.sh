# Suite: Makes a bad call to the exchange, destroys every disk, and restores it from SeaweedFS with the runbook.
# Duration: 2 minutes
# Needs: micromamba
# Runs: weekly

go -C cmd/understudyctl build -o "$SCRATCH/bin/" .
go -C examples build -o "$SCRATCH/bin/" ./exchange/cmd/exchange

export PATH=$SCRATCH/bin:$PATH
go -C test/system/examples/exchange run . disaster "$SCRATCH"
