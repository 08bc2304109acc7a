# Suite: Fails if the generated code in proto/, the template of init or a reference page is out of date. make lint includes it.
# Duration: seconds
# Needs: Go
# Runs: ci

tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT
mkdir "$tmp/tree" "$tmp/generated"
find proto -name '*.pb.go' -print0 | tar -c --null -T - | tar -x -C "$tmp/tree"
$BUF generate -o "$tmp/generated"
cp -R "$TEMPLATE" "$tmp/template"
tools/generate-template.sh "$tmp/template"
if ! diff -ruN "$tmp/tree" "$tmp/generated" || ! diff -ruN "$TEMPLATE" "$tmp/template"; then
	echo "check-generated: the generated code is out of date; run make generate"
	exit 1
fi
tools/generate-reference.sh
