# Suite: Upgrades SHARDS (16) shards under load, and prints their costs as name=value lines.
# Duration: minutes
# Needs: Linux
# Runs: weekly

test/system/shards/run.sh 'TestUpgrade'
