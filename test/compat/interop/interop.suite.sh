# Suite: Runs gRPC's interoperability cases across a failover.
# Duration: seconds
# Needs: Go

go -C test test -count=1 ./compat/interop
