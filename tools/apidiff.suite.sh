# Suite: Checks that the Go API equals tools/baseline. make lint includes it.
# Duration: seconds
# Needs: Go
# Runs: ci

go -C test build -o "$SCRATCH/" ./arch/apidiff
"$SCRATCH/apidiff" $PUBLIC_MODULES
echo "apidiff: the API equals tools/baseline/api.txt"
