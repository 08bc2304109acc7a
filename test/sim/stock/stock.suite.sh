# Suite: Tests stock gRPC clients against a group in fake time.
# Duration: seconds
# Needs: Go

go -C test test -count=1 ./sim/stock
