# Suite: Fills the tables of replicas that are limited to LIMIT (128) MiB, ends their TTLs, and kills some.
# Duration: 4 minutes
# Needs: Linux
# Runs: weekly

go -C test test -count=1 -timeout 1h -v ./system/quota -limit "${LIMIT:-128}"
