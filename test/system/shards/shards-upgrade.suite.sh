# Suite: Upgrades SHARDS (16) shards under load, suspends their etcd, and prints the costs as name=value lines.
# Duration: 5 minutes
# Needs: Linux
# Runs: weekly

test/system/shards/run.sh 'TestUpgrade|TestEtcdHang'
