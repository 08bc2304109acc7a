# Suite: Runs the two commands of the README, the demo and make test, with the Makefile's TOOLCHAIN.
# Duration: 15 minutes
# Needs: Go
# Runs: weekly
#
# The go command downloads that toolchain from the module proxy, and compiles everything again. The
# modules keep Go 1.26 as their minimum, which the other suites use, except for the race detector.

export GOTOOLCHAIN=$TOOLCHAIN

# Without this check, a wrapper or a setting that pins the toolchain would test the usual one again.
version=$(go env GOVERSION)
if [ "$version" != "$GOTOOLCHAIN" ]; then
	echo "newer-go: the go command runs $version; want $GOTOOLCHAIN" >&2
	exit 1
fi
go version

# The demo exits with an error if a call has failed, or was lost or repeated.
go -C examples/greeter run .
make test
