# Suite: Runs unmodified OpenFGA, bttest and a health server through kills and restarts.
# Duration: 2 minutes
# Needs: Go
# Runs: nightly

go -C cmd/understudyctl build -tags noetcd,nokubernetes -o "$SCRATCH/understudyctl" .
go -C test/compat/services test -count=1 -vet=off -v . -understudyctl "$SCRATCH/understudyctl"
