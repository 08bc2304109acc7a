# Suite: Runs real processes and etcd through scripted faults.
# Duration: 4 minutes
# Needs: Go

go -C test test -count=1 -timeout 30m ./system/e2e ./system/failover
