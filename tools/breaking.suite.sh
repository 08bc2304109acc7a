# Suite: Checks that proto/ is compatible with tools/baseline. make lint includes it.
# Duration: seconds
# Needs: Go
# Runs: ci

# In the baseline, each file follows a line "-- path --".
baseline=tools/baseline/proto.txt
for file in $(awk '/^-- / {print $2}' $baseline); do
	mkdir -p "$SCRATCH/${file%/*}"
done
awk '/^-- / {close(file); file = ENVIRON["SCRATCH"] "/" $2; next} {print >file}' $baseline
cp buf.yaml "$SCRATCH"

if ! $BUF breaking --against "$SCRATCH"; then
	echo "breaking: proto/ is not compatible with $baseline; for an intended break, see CONTRIBUTING.md" >&2
	exit 1
fi
echo "breaking: compatible with $baseline"
