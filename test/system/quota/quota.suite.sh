# Suite: Fills the tables of replicas that are limited to LIMIT (128) MiB, and kills some.
# Duration: 3 minutes
# Needs: Linux
# Runs: weekly

go -C test test -count=1 -v ./system/quota -limit "${LIMIT:-128}"
