#!/usr/bin/env bash
# test.sh COUNTER: runs three replicas as the tutorial does, until each has printed a sum.
set -eu
counter=$(realpath "$1") work=$(mktemp -d -p "$(dirname "$counter")")
trap 'kill $(jobs -p); wait; rm -rf "$work"' EXIT
cd "$work"
"$counter" 1 data1 >1.out &
"$counter" 2 data2 >2.out &
"$counter" 3 data3 init >3.out &
for _ in {1..60}; do
    sleep 1
    [ -n "$(grep -L 'the sum is' {1,2,3}.out)" ] || exit 0
done
tail ./*.out
exit 1
