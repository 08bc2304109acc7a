# Suite: Runs scripted partitions, packet loss and reboots in network namespaces.
# Duration: 4 minutes
# Needs: Linux, iproute2, nftables
# Runs: weekly
#
# TRIALS="loss-5 …" selects trials, and NETWORKFLAGS adds flags of the program, such as -quorum-commit.

go -C test run ./system/chaos/cmd/network ${NETWORKFLAGS:-} ${TRIALS:-}
