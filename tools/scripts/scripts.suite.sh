# Suite: Lints the JavaScript and Python files, and checks the types of the status page's scripts.
# Duration: seconds
# Needs: Node.js or micromamba
# Runs: ci
#
# unchecked.txt lists the files that are older than this suite. It checks all others, so a new file
# needs no entry. Linting Python needs micromamba.

# sources prints the files that match the patterns and are not exempt, one in each line.
sources() {
	git ls-files --cached --others --exclude-standard -- "$@" |
		{ grep -vxFf tools/scripts/unchecked.txt || [ $? = 1 ]; }
}

if ! command -v npm >/dev/null; then
	node=$(tools/conda.sh nodejs=22.22.3)
	PATH=$node:$PATH
fi

# Install outside the repository, because one of the packages has Go files, which make style would
# check. The configuration must be beside the packages that it imports.
cp tools/scripts/{package.json,package-lock.json,eslint.config.mjs} "$SCRATCH"
npm ci --prefix "$SCRATCH" --ignore-scripts --no-audit --no-fund --loglevel error >/dev/null
PATH=$SCRATCH/node_modules/.bin:$PATH

tsc --project cmd/understudyctl/internal/statuspage
sources '*.js' '*.mjs' '*.cjs' | tr '\n' '\0' | xargs -0 eslint --config "$SCRATCH/eslint.config.mjs" --max-warnings 0

python=$(sources '*.py')
if [ -n "$python" ]; then
	ruff=$(tools/conda.sh ruff=0.16.9)
	tr '\n' '\0' <<<"$python" | xargs -0 "$ruff/ruff" check --isolated --no-cache
fi
echo "scripts: ok"
