#!/usr/bin/env bash
# Executes the steps of a Dockerfile without a container engine.
# Usage: run-dockerfile.sh CONTEXT ROOT [NAME=DIRECTORY]
#
# Each stage gets a directory in ROOT, which stands for / in its steps; the last one is ROOT/image.
# NAME=DIRECTORY is like docker's --build-context. The script knows only what the Dockerfile of
# understudyctl init uses. It runs this machine's programs, so it does not test the base images.
set -euo pipefail

context=$1
root=$2
named=${3:-}

# copy executes COPY with the given arguments.
copy() {
	local from=$context source
	if [[ $1 == --from=* ]]; then
		from=$root/${1#--from=}
		[ "${1#--from=}" != "${named%%=*}" ] || from=${named#*=}
		shift
	fi
	local target=${!#}
	[[ $target != /* ]] || target=$stage$target
	mkdir -p "$target"
	for source in "${@:1:$#-1}"; do
		cp -R "$from/$source" "$target"
	done
}

# Without -r, read joins continued lines.
while read instruction arguments; do
	case $instruction in
	'' | '#') continue ;;
	esac
	echo "$instruction $arguments"
	case $instruction in
	FROM)
		stage=$root/image
		[[ $arguments != *' AS '* ]] || stage=$root/${arguments##* }
		mkdir -p "$stage"
		cd "$stage"
		;;
	ENV) export "${arguments?}" ;;
	WORKDIR)
		mkdir -p "$stage$arguments"
		cd "$stage$arguments"
		;;
	COPY) copy $arguments ;;
	RUN) sh -ec "$(sed -E "s#([ =])/#\\1$stage/#g" <<<"$arguments")" </dev/null ;;
	ENTRYPOINT) "$stage$(tr -d '[]"' <<<"$arguments")" -help 2>&1 | grep 'Runs one replica' ;;
	*)
		echo "run-dockerfile: unknown instruction $instruction" >&2
		exit 1
		;;
	esac
done <"$context/Dockerfile"
"$root/image/understudyctl" version
