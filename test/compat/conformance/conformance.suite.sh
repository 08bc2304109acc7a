# Suite: Runs the Connect conformance suite against a replicated service.
# Duration: 3 minutes
# Needs: Go
# Runs: weekly

go -C test/compat/conformance mod download connectrpc.com/conformance # go list needs the directory
module=$(go -C test/compat/conformance list -m -f '{{.Dir}}' connectrpc.com/conformance)
trap 'rm -rf test/compat/conformance/generated' EXIT
$BUF generate --template test/compat/conformance/buf.gen.yaml "$module/proto"

cd test/compat/conformance
tmp=$(mktemp -d)
trap 'rm -rf "$tmp" generated' EXIT
"$(go -C ../../../tools tool -modfile=lint.mod -n golangci-lint)" run .
go build -o "$tmp/" . connectrpc.com/conformance/cmd/connectconformance
run() {
	"$tmp/connectconformance" --mode both --conf features.yaml "$@" \
		-- "$tmp/conformance" client ---- "$tmp/conformance" server
}
run --known-failing 'Deadline Propagation/**'

# These suites are marked client-only and server-only, but also work with both sides under test.
for suite in client_cancellation server_empty; do
	sed '/^mode:/d' "$module/internal/app/connectconformance/testsuites/data/$suite.yaml" >"$tmp/$suite.yaml"
done
run --test-file "$tmp/client_cancellation.yaml" --test-file "$tmp/server_empty.yaml" \
	--known-flaky 'Client Cancellation/**/server-stream/cancel-after-responses' \
	--known-flaky 'Client Cancellation/**/half-duplex/cancel-after-responses'
