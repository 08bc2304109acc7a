#!/usr/bin/env bash
# Runs the named suites, or lists all of them. Usage: make suite [NAME="x y"]
# With --runs WHEN, it prints the suites that run then, as the JSON matrix of a workflow.
#
# A suite is a file NAME.suite.sh beside the code that it tests. It begins with these lines:
#
#	# Suite: What it does.
#	# Duration: 3 minutes
#	# Needs: Linux
#	# Runs: weekly
#
# The duration is "seconds" or a measured number of minutes or hours, on two cores. It assumes that
# the suite's tools are installed, and that Go has compiled the dependencies.
# The last line is ci (make check includes it), nightly, weekly, or "manual, because" and a reason.
#
# It runs in the repository's root under bash -euo pipefail. Its environment has the variables of
# make's command line, those that the Makefile exports, and SCRATCH, an empty temporary directory.
set -euo pipefail
cd "$(dirname "$0")/.."

# find_suites prints the scripts of the suites whose names match the pattern $1.
find_suites() {
	find . \( -name '.?*' -o -name node_modules \) -prune -o -name "$1.suite.sh" -print
}

# header prints the value of the line $2 in the header of the script $1.
header() {
	sed -n "1,4s/^# $2: //p" "$1"
}

list() {
	local format='%-16s %-8s %-14s %-27s %s\n' script
	printf "$format" NAME RUNS DURATION NEEDS DESCRIPTION
	for script in $(find_suites '*'); do
		printf "$format" "$(basename "$script" .suite.sh)" "$(header "$script" Runs | cut -d, -f1)" \
			"$(header "$script" Duration)" "$(header "$script" Needs)" "$(header "$script" Suite)"
	done | sort
}

# matrix prints the command and the prerequisites of each suite whose header has "Runs: $1".
matrix() {
	local script
	for script in $(find_suites '*' | sort); do
		if [ "$(header "$script" Runs)" = "$1" ]; then
			printf '{"command":"make suite NAME=%s","needs":"%s"}\n' \
				"$(basename "$script" .suite.sh)" "$(header "$script" Needs)"
		fi
	done | paste -s -d , - | sed 's/.*/[&]/'
}

if [ $# = 0 ]; then
	list
	exit
fi
if [ "$1" = --runs ]; then
	matrix "$2"
	exit
fi

# Resolve all names first, so that a misspelled one does not fail after minutes of tests.
scripts=()
for name in "$@"; do
	script=$(find_suites "$name")
	if [ ! -f "$script" ]; then
		echo "suite: there is no suite '$name'; make suite lists them" >&2
		exit 2
	fi
	scripts+=("$script")
done

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
for script in "${scripts[@]}"; do
	SCRATCH=$(mktemp -d "$scratch/XXXXXX") bash -euo pipefail "$script"
done
