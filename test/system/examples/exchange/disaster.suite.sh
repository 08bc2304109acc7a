# Suite: Makes a bad call to the exchange, repairs it, destroys every disk, and restores it, all with the runbooks.
# Duration: 1 minute
# Needs: micromamba
# Runs: weekly

go -C cmd/understudyctl build -o "$SCRATCH/bin/" .
go -C examples build -o "$SCRATCH/bin/" ./exchange/cmd/exchange

export PATH=$SCRATCH/bin:$PATH
go -C test/system/examples/exchange run . disaster "$SCRATCH"
