# Suite: Runs the commands in the runbooks.
# Duration: minutes
# Needs: etcdctl, etcdutl, jq

go -C test test -count=1 -run TestRunbooks ./system/cli -runbooks
