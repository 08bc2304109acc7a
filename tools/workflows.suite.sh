# Suite: Checks the GitHub workflows with actionlint, and their scripts with ShellCheck.
# Duration: seconds
# Needs: micromamba
# Runs: weekly

tools=$(tools/conda.sh actionlint=1.7.12 shellcheck=0.11.0)
PATH=$tools:$PATH
actionlint .github/workflows/*.yaml
shellcheck .ci/run tools/conda.sh tools/release.sh tools/release-docs.sh tools/publish.sh
echo "workflows: ok"
