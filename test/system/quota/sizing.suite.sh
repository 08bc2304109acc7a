# Suite: Runs the example of docs/operations/sizing.md in its container and disk, and kills replicas.
# Duration: 3 minutes
# Needs: Linux, 6 GiB of memory
# Runs: weekly

go -C test test -count=1 -v ./system/quota -run '^TestSizingExample$' -sizing
