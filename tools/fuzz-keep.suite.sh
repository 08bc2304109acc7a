# Suite: Adds the inputs that make fuzz has found to the files testdata/*.corpus, which make test runs.
# Duration: seconds
# Needs: a run of make fuzz
# Runs: manual, because it writes files

cache=$(go env GOCACHE)/fuzz/$(go list -m)
for file in $(find . -path '*/testdata/*.corpus'); do
	found=$cache/$(dirname "$(dirname "$file")")/$(basename "$file" .corpus)
	[ -d "$found" ] || continue

	# Go writes a version line, and then one line for each argument.
	for input in "$found"/*; do
		tail -n +2 "$input" | paste -s -
	done | LC_ALL=C sort -u -o "$file" "$file" -
done
