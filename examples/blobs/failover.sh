#!/usr/bin/env bash
# Kills the leader while all hosts store blobs, under a locked memory limit, and reads back every
# acknowledged blob. Run it with `quorate-soft-roce lab --require-rdma ./failover.sh`.
set -euo pipefail
target=${CARGO_TARGET_DIR:-target}
blobs=("$target/debug/blobs" /tmp/blobs)
export HOSTS=10.77.0.1,10.77.0.2,10.77.0.3 SECRET=a-secret-for-this-test-only
# Some commands are expected to fail. Panics still get a backtrace.
export RUST_LIB_BACKTRACE=0

# The guests run programs as root, whose CAP_IPC_LOCK would lift the limit.
limit_mib=64
limited=(prlimit --memlock=$((limit_mib << 20)) setpriv --bounding-set=-ipc_lock --inh-caps=-ipc_lock)

work=$(mktemp -d "$target/failover.XXXXXX")
writers=()
trap 'kill "${writers[@]}" 2>/dev/null || true; rm -rf "$work"' EXIT
mkdir "$work/files" "$work/acknowledged"

fail() { echo "failed: $*" >&2; exit 1; }
on() { quorate-soft-roce exec "$1" "${blobs[@]}" "${@:2}"; }
start() { quorate-soft-roce start "$1" "${limited[@]}" "${blobs[@]}" serve "$1" 4 "${@:2}"; }
serving() { quorate-soft-roce wait --host "$1" 'serving as process'; }
acknowledged() { find "$work/acknowledged" -name "${1-*}-*" -printf '%f\n'; }

# Stores a blob of SIZE bytes as NAME through HOST.
put() {
    local host=$1 name=$2 size=$3
    head -c "$size" /dev/urandom >"$work/files/$name"
    on "$host" put "$name" "$work/files/$name" && touch "$work/acknowledged/$name"
}

# Stores blobs through a host until told to stop. A put may fail during the failover.
write() {
    local number=0
    until [ -e "$work/stop" ]; do
        put "$1" "$1-$((number++))" $((RANDOM * 8)) || sleep 1
    done
}

# Waits until each of the given hosts has acknowledged three more blobs.
progress() {
    local host goal=() deadline=$((SECONDS + 120))
    for host; do goal[host]=$(($(acknowledged "$host" | wc -l) + 3)); done
    for host; do
        until (($(acknowledged "$host" | wc -l) >= goal[host])); do
            ((SECONDS < deadline)) || fail "host $host acknowledges no blobs"
            sleep 0.2
        done
    done
}

verify() {
    local name
    for name in $(acknowledged); do
        on "$1" get "$name" | cmp - "$work/files/$name" || fail "host $1 cannot read $name"
    done
}

# The limit binds, and it is shared: two buffers of 30 MiB fit, but then the replica does not.
if refusal=$(quorate-soft-roce exec 1 timeout 60 "${limited[@]}" "${blobs[@]}" serve 1 30 2>&1) ||
    [[ $refusal != *"locked memory limit: $((limit_mib << 20)) bytes"* ]]; then
    fail "the limit did not stop the replica: $refusal"
fi

start 1
start 2
start 3 init
for host in 1 2 3; do serving $host >/dev/null; done
put 1 empty-blob 0
put 2 largest-blob $((4 << 20))
refusal=$(put 3 oversized-blob $(((4 << 20) + 1)) 2>&1) || true
[[ $refusal = *'but the limit is'* ]] || fail "an oversized blob was not refused: $refusal"

for host in 1 2 3; do
    write $host &
    writers+=($!)
done
progress 1 2 3
leader=$(on 1 leader)
survivors=($((leader % 3 + 1)) $(((leader + 1) % 3 + 1)))
quorate-soft-roce fault kill "$leader"
progress "${survivors[@]}"
touch "$work/stop"
wait "${writers[@]}"
writers=()
for host in "${survivors[@]}"; do verify "$host"; done

# The old leader rejoins, for which the survivors must pin memory again.
start "$leader"
process=$(serving "$leader")
put "$leader" last-blob 100000
verify "$leader"
quorate-soft-roce exec "$leader" grep VmPin "/proc/${process##* }/status"
echo "passed: $(acknowledged | wc -l) blobs survived the loss of host $leader, within $limit_mib MiB"
