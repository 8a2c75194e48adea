#!/usr/bin/env bash
# Runs the README's commands in a fresh clone of HEAD, which has no development tools and no compiled modules.
set -euo pipefail
[[ ${FULL:-} ]] || export PYTEST_ADDOPTS=--ignore=tests/conformance # the slowest part of the quick suite
unset CI FULL PURE ODRADEK_PURE MAKEFLAGS MAKELEVEL

clone=$(mktemp -d)
trap 'kill $(jobs -pr) 2>/dev/null || true; wait; rm -rf "$clone"' EXIT
git -c advice.detachedHead=false clone --quiet . "$clone"
cd "$clone"

touch run.log
make run ARGS="--override listeners=PLAINTEXT://127.0.0.1:0 --override odradek.http.listener=127.0.0.1:0" &>run.log &
broker=$!
started='Server started .* listeners=PLAINTEXT://([^ ]+) '
until [[ $(<run.log) =~ $started ]]; do
    kill -0 "$broker" 2>/dev/null && ((SECONDS < 600)) || { cat run.log && exit 1; }
    sleep 0.1
done
address=${BASH_REMATCH[1]}
echo hello | .venv/bin/odradek produce greetings --bootstrap-server "$address"
.venv/bin/odradek consume greetings --exit-at-end --bootstrap-server "$address" | grep -x hello
cat run.log
echo "$(.venv/bin/python --version): consumed a record after $SECONDS s"
kill "$broker"
wait

make test
