#!/usr/bin/env python3
"""Measures every feature through every interface, and compares Quorate with Valkey and with Aeron
Cluster. Prints Markdown tables of medians over interleaved rounds. Run it on an idle machine."""

import argparse
import pathlib
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from functools import partial

import aeron
import library
import valkey
from rig import Load, Options, Rig, launcher

SECTIONS: dict[str, Callable[[Options, Rig], None]] = {
    "library": library.run,
    "valkey": valkey.run,
    "aeron": partial(aeron.run, syncs=False),
    "aeron-fsync": partial(aeron.run, syncs=True),
}


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def loads(text: str) -> list[Load]:
    return [Load(*map(positive, load.split(":"))) for load in text.split(",")]


def pattern(text: str) -> re.Pattern[str]:
    try:
        return re.compile(text)
    except re.error as error:
        raise argparse.ArgumentTypeError(error) from error


def existing(text: str) -> pathlib.Path:
    if not pathlib.Path(text).exists():
        raise argparse.ArgumentTypeError(f"{text} does not exist")
    return pathlib.Path(text).resolve()


def parse_options() -> Options:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("sections", nargs="*", metavar="SECTION",
        help=f"any of {', '.join(SECTIONS)} (default: all, but Aeron's only with --aeron)")
    add("--rounds", type=positive, default=3, help="rounds of each row (default: %(default)s)")
    add("--ms", type=positive, default=250,
        help="milliseconds of a round, which also scale the warm-up (default: %(default)s)")
    add("--only", type=pattern, default="", metavar="REGEX", help="run only the matching rows")
    add("--loads", type=loads, metavar="IN_FLIGHT:BYTES,...", help="replace the echo loads")
    add("--dir", default="/var/tmp", help="a directory on a real disk (default: %(default)s)")
    add("--aeron", type=existing, metavar="JAR", help="Aeron's aeron-all jar")
    add("--valkey", default="valkey-server", metavar="PATH", help="the Valkey server")
    add = parser.add_argument_group("programs that are built unless you pass them").add_argument
    add("--quorate", type=existing, metavar="PATH", help="the server")
    add("--echo", type=existing, metavar="PATH", help="quorate-echo, the Rust load program")
    add("--c-prefix", type=existing, metavar="DIR", help="where c-api/install put the C library")
    options = parser.parse_args(namespace=Options())

    available = [name for name in SECTIONS if options.aeron or not name.startswith("aeron")]
    options.sections = options.sections or available
    for name in options.sections:
        if name not in SECTIONS:
            parser.error(f"unknown section '{name}': use {', '.join(SECTIONS)}")
        if name not in available:
            parser.error(f"the section '{name}' needs --aeron JAR")
    if "valkey" in options.sections and not shutil.which(options.valkey):
        parser.error(f"cannot find {options.valkey}: install conda-forge's, or pass --valkey PATH")
    return options


def main() -> None:
    options = parse_options()
    # Exit through the handlers that stop the processes and delete their data.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        for name in options.sections:
            with Rig() as rig:
                SECTIONS[name](options, rig)
    except (launcher.Failure, subprocess.CalledProcessError, OSError) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
