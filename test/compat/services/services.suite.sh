# Suite: Runs unmodified OpenFGA, bttest and a health server through kills and restarts.
# Duration: minutes
# Needs: Go

go -C test build -o "$SCRATCH/etcd" ./harness/cmd/etcd
go -C cmd/understudyctl build -o "$SCRATCH/understudyctl" .
UNDERSTUDY_BIN=$SCRATCH go -C test/compat/services test -count=1 -vet=off -v .
