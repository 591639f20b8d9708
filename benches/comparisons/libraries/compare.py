#!/usr/bin/env python3
"""Compares Quorate with openraft in interleaved rounds, and prints a Markdown table.

Both ratios say how many times better Quorate is, so higher is better.

openraft runs in several arrangements. Its columns show the best rate and the lowest CPU time of any
of them, each a median over the rounds. Run this on an otherwise idle machine. It uses the loopback
ports 28100 to 28102.
"""
import argparse
import os
import pathlib
import statistics
import subprocess

WORKSPACE = pathlib.Path(__file__).resolve().parent.parent
PACKAGE = 'quorate-compare-libraries'
OPENRAFT_TCP = ['openraft tcp', 'openraft pipe', 'openraft tcp workers=1',
                'openraft pipe workers=2']
OPENRAFT_CALLS = ['openraft call', 'openraft call workers=1', 'openraft call workers=2']
# Each row compares one arrangement of Quorate with several of openraft.
ROWS = {
    'TCP': ('quorate tcp', OPENRAFT_TCP),
    'TCP, clients on a current-thread runtime': ('quorate tcp current=1', OPENRAFT_TCP),
    'shared memory against function calls': ('quorate shm', OPENRAFT_CALLS),
}


def run(binary, arrangement, clients, size):
    """Returns commands per second, and microseconds of CPU time per command."""
    library, network, *settings = arrangement.split()
    # With payloads, the logs take longer to reach their final size.
    settings += [f'bytes={size}', f'warm={3000 if int(size) else 500}']
    output = subprocess.run([binary, library, network, clients, *settings], check=True, text=True,
                            stdout=subprocess.PIPE, timeout=90).stdout
    return [float(word) for word in output.split()[::2]]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument('--rounds', type=int, default=5)
    parser.add_argument('loads', nargs='*', metavar='CLIENTS:BYTES',
                        default=['1:0', '64:0', '4096:0', '64:1024'])
    args = parser.parse_args()
    subprocess.run(['cargo', 'build', '--locked', '--release', '-p', PACKAGE], cwd=WORKSPACE,
                   check=True)
    binary = WORKSPACE / os.environ.get('CARGO_TARGET_DIR', 'target') / 'release' / PACKAGE

    print('| clients | bytes per command | network | Quorate, µs of CPU | openraft, µs of CPU '
          '| CPU ratio | Quorate, commands/s | openraft, commands/s | throughput ratio |\n'
          + '| --- ' * 9 + '|')
    for load in args.loads:
        clients, size = load.split(':')
        samples = {name: [] for ours, theirs in ROWS.values() for name in [ours, *theirs]}
        for _ in range(args.rounds):
            for arrangement, results in samples.items():
                results.append(run(binary, arrangement, clients, size))
        medians = {name: [statistics.median(column) for column in zip(*results)]
                   for name, results in samples.items()}

        for network, (ours, theirs) in ROWS.items():
            rate, cpu = medians[ours]
            best_rate = max(medians[name][0] for name in theirs)
            best_cpu = min(medians[name][1] for name in theirs)
            print(f'| {int(clients):,} | {int(size):,} | {network} | {cpu:.2f} | {best_cpu:.2f} '
                  f'| {best_cpu / cpu:.2f} | {rate:,.0f} | {best_rate:,.0f} '
                  f'| {rate / best_rate:.2f} |', flush=True)


if __name__ == '__main__':
    main()
