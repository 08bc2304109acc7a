# Suite: Runs a failover with vtprotobuf's codec.
# Duration: seconds
# Needs: Go

go -C test test -count=1 ./compat/codecs
