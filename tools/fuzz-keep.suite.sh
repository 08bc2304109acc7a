# Suite: Copies the decoders' fuzz corpus from Go's cache to testdata/, where make test runs it.
# Duration: seconds
# Needs: a run of make fuzz

root=$PWD
cd "$(go env GOCACHE)/fuzz/$(go list -m)"
for target in $(find . -type d -name 'Fuzz*' -not -path './orderstate/*'); do
	pkg=$root/$(dirname "$target")
	[ -d "$pkg" ] || continue
	mkdir -p "$pkg/testdata/fuzz"
	cp -R "$target" "$pkg/testdata/fuzz/"
done
