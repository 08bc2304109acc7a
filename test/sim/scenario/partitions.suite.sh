# Suite: Runs 1,024 two-way and 500 one-way partitions of replicas, the store and a client.
# Duration: 1 minute
# Needs: Go
# Runs: weekly

UNDERSTUDY_EVERY=1 go -C test test -count=1 -run '^TestPartitions' ./sim/scenario
