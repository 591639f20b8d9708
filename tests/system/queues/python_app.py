"""Common entry point for the Python applications.

Usage: python_app.py MODULE VERB [NUMBER...]

The libraries identify a job by its module, so applications are imported instead of being run as
`__main__`.
"""

import importlib
import importlib.metadata
import os
import sys
import time

PORT = int(os.environ["QUEUE_PORT"])
TIMEOUT = os.environ.get("SOCKET_TIMEOUT")
URL = f"redis://127.0.0.1:{PORT}/0" + (f"?socket_timeout={TIMEOUT}" if TIMEOUT else "")


def record(job_id, size):
    with open(os.environ["LEDGER"], "a") as ledger:
        ledger.write(f"{job_id} {size}\n")


def timed(call, *arguments):
    """Prints the name and the duration of a call, and returns its result."""
    start = time.monotonic()
    result = call(*arguments)
    print(f"{call.__name__}() {time.monotonic() - start:.1f} s", flush=True)
    return result


if __name__ == "__main__":
    name, verb, *numbers = sys.argv[1:]
    if verb == "version":
        print(importlib.metadata.version(name.removesuffix("_app")))
    else:
        numbers = [float(number) if "." in number else int(number) for number in numbers]
        getattr(importlib.import_module(name), verb)(*numbers)
