# Suite: Checks that memory stays bounded under faults for DURATION (10m); writes docs/memory.svg.
# Duration: 10 minutes
# Needs: Linux, root, cgroups
# Runs: weekly

go -C bench run ./soak -duration "${DURATION:-10m}"
