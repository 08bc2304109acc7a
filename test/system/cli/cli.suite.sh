# Suite: Runs understudyctl against a group and etcd.
# Duration: 2 minutes
# Needs: Go

go -C test test -count=1 ./system/cli
