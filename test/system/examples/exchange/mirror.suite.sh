# Suite: Mirrors the exchange to PostgreSQL through kills, a copy, upgrades and a restore; fuzzes for FUZZTIME (20s).
# Duration: 4 minutes
# Needs: Linux, micromamba, pgbouncer
# Runs: weekly

go -C cmd/understudyctl build -o "$SCRATCH/bin/" .

export PATH=$SCRATCH/bin:$PATH FUZZTIME=${FUZZTIME:-20s}
go -C test/system/examples/exchange run . mirror "$SCRATCH"
