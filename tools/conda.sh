#!/usr/bin/env bash
# Installs pinned programs from conda-forge in the user's cache directory, unless they are there,
# and prints the directory that has them. Usage: tools/conda.sh PACKAGE=VERSION...
set -euo pipefail

prefix=${XDG_CACHE_HOME:-$HOME/.cache}/understudy-tools/$(printf %s "$*" | tr ' =' '_-')
if [ ! -e "$prefix/installed" ]; then
	if ! command -v micromamba >/dev/null; then
		echo "installing $* needs micromamba: see 'Micromamba Installation' in the Mamba documentation" >&2
		exit 1
	fi
	rm -rf "$prefix"
	micromamba create -y -q -p "$prefix" -c conda-forge "$@" >&2
	touch "$prefix/installed"
fi
echo "$prefix/bin"
