#!/usr/bin/env bash
# Runs the steps of a page on the machines 10.0.0.1 to 10.0.0.4: network namespaces that have their
# own /etc, /var/lib and home directory. `process_pages.rs` appends the steps.
set -euo pipefail
export machines=$1 program=$2 unit=$3 # the directory for all this, and `quorate`
redis_cli=$(command -v redis-cli)
mkdir -p "$machines"/{bin,etc}
mount --bind /etc "$machines/etc"
mount -t tmpfs none /run
ip link add lan type bridge
ip link set lan up
for machine in 1 2 3 4; do
    ip netns add "$machine"
    ip link add "port$machine" master lan type veth peer name eth0 netns "$machine"
    ip link set "port$machine" up
    ip -n "$machine" address add "10.0.0.$machine/24" dev eth0
    ip -n "$machine" link set eth0 up
    ip -n "$machine" link set lo up
    mkdir -p "$machines/$machine"/{etc/quorate,etc/systemd,lib/quorate,home}
    ln -s "$machines"/etc/* "$machines/$machine/etc" 2>/dev/null || true
done

define() { # creates a command with this name from the script on standard input
    { echo '#!/usr/bin/env bash'; cat; } >"$machines/bin/$1"
    chmod +x "$machines/bin/$1"
}

# `on MACHINE` runs a shell script from the standard input.
define on <<'END'
exec ip netns exec "$1" unshare --mount bash -euc '
    mount --bind "$machines/$0/etc" /etc
    mount --bind "$machines/$0/lib" /var/lib
    export HOME=$machines/$0/home PATH=$machines/bin:$PATH
    cd
    export CLUSTER_ID=$(sed -n "s/.* --accept-loss //p" recover 2>/dev/null)
    export POSITION=$(grep -so "^[0-9][0-9.]*" inspect | tail -n 1)
    exec bash -euo pipefail -s' "$1"
END
define ssh <<'END'
machine=${1##*.}
shift
echo "$@" | on "$machine"
END
define scp <<'END'
target=${*: -1}
cp "${@:1:$#-1}" "$machines/$(sed -E 's/.*\.([0-9]+):/\1/' <<<"$target")"
END
# What a reader does by hand: wait for a healthy cluster, and open another terminal.
define quorate <<'END'
case $1 in
    status) failed=1
        for _ in {1..300}; do
            output=$("$program" "$@" 2>&1) && failed=0 && break
            sleep 0.1
        done
        echo "$output"
        exit $failed ;;
    recover) "$program" "$@" 2>&1 | tee ~/recover ;;
    log) set -o pipefail; "$program" "$@" | tee ~/inspect ;;
    cluster) setsid "$program" "$@" >>~/cluster.log 2>&1 </dev/null &
        quorate status --addr 127.0.0.1:7000 ;;
    *) exec "$program" "$@" ;;
esac
END
define cargo <<'END'
case "$*" in
    "run --release -- "*) quorate "${@:4}" ;;
    "test --workspace") ;; # This is one of the tests.
    *) exit 1 ;;
esac
END
define redis-cli <<END
exec $redis_cli --no-raw "\$@"
END
# $COUNTER may name another build of the counter, such as the one in C++.
define counter <<'END'
exec "${COUNTER:-${program%/*}/examples/service}" "$@"
END
define systemctl <<'END'
process=/var/lib/quorate.pid
[ "$1" != daemon-reload ] || exit 0
[ "$1" != disable ] || set -- stop
if [ "$1" = stop ] || [ "$1" = restart ]; then
    kill "$(cat $process)" 2>/dev/null
    while kill -0 "$(cat $process)" 2>/dev/null; do sleep 0.02; done
fi
if [ "$1" != stop ]; then
    start=$(sed -n 's|^ExecStart=/usr/.*bin/||p' "$unit" /etc/systemd/system/*/*.conf 2>/dev/null |
        tail -n 1)
    setsid $start >>/var/lib/quorate.log 2>&1 </dev/null &
    echo $! >$process
fi
END

step() { # place; machine; pattern of the output
    local output
    # A `console` block may show a command that fails.
    if ! output=$("$machines/bin/on" "$2" 2>&1) && [ "$3" = "*" ]; then
        printf '%s: failed\n%s\n' "$1" "$output"
        find "$machines"/[1-4] -type f -name '*.log' -exec tail -v -n 12 {} +
        exit 1
    fi
    # shellcheck disable=SC2053
    if [[ $output != $3 ]]; then
        printf '%s: unexpected output\n%s\n' "$1" "$output"
        find "$machines"/[1-4] -type f -name '*.log' -exec tail -v -n 12 {} +
        exit 1
    fi
}
