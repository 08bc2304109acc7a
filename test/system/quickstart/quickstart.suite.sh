# Suite: Follows the quickstart and the tutorial, and executes the steps of init's Dockerfile.
# Duration: 6 minutes
# Needs: git, OpenSSL 3
# Runs: weekly
#
# CI follows only the quickstart, because the rest builds buf and compiles everything without cgo.

go -C test test -count=1 -timeout 30m ./system/quickstart -full
