# Suite: Fails if the generated code in proto/ is out of date. make lint includes it.
# Duration: seconds
# Needs: Go

if [ -z "$(find proto -name '*.proto' 2>/dev/null)" ]; then
	echo "check-generated: skipped: no .proto files"
	exit 0
fi
tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT
mkdir "$tmp/tree" "$tmp/generated"
find proto -name '*.pb.go' -print0 | tar -c --null -T - | tar -x -C "$tmp/tree"
$BUF generate -o "$tmp/generated"
if ! diff -ruN "$tmp/tree" "$tmp/generated"; then
	echo "check-generated: the generated code is out of date; run make generate"
	exit 1
fi
