# Suite: Adds the new names of the Go API to tools/baseline. make generate includes it.
# Duration: seconds
# Needs: Go
# Runs: manual, because it writes files

go -C test build -o "$SCRATCH/" ./arch/apidiff
"$SCRATCH/apidiff" -add $PUBLIC_MODULES
