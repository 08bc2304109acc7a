# Suite: Checks that the Go API is compatible with tools/baseline. make lint includes it.
# Duration: seconds
# Needs: Go

go -C test build -o "$SCRATCH/" ./arch/apidiff
"$SCRATCH/apidiff" $PUBLIC_MODULES
echo "apidiff: compatible with tools/baseline/api.txt"
