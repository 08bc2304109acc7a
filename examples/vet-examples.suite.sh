# Suite: Checks that understudyvet reports nothing in the examples.
# Duration: 1 minute
# Needs: Go
# Runs: nightly

go -C cmd/understudyvet build -o "$SCRATCH/understudyvet" .
go -C examples vet -vettool="$SCRATCH/understudyvet" ./...
