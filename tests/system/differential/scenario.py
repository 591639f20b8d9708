"""A scenario is a set of cases that share one freshly started server."""

import contextlib
import dataclasses
import shutil
import subprocess
from collections.abc import Callable

from launcher import Failure
from wire import ErrorReply


@dataclasses.dataclass
class Failed:
    """The outcome of a case that did not run to completion."""

    message: str


def attempt(function, *arguments):
    try:
        return function(*arguments)
    except (Failure, ErrorReply, OSError, subprocess.TimeoutExpired) as error:
        return Failed(str(error))


@dataclasses.dataclass
class Scenario:
    name: str
    # Each case is a tuple of strings, which also form its name.
    cases: list
    # Takes the server and the selected cases, and returns an outcome for each.
    function: Callable
    server_options: dict = dataclasses.field(default_factory=dict)

    def case_name(self, case):
        return "/".join([self.name, *case])

    def run(self, server_type, directory, cases):
        directory = directory / self.name / server_type.__name__
        with contextlib.closing(server_type(directory, **self.server_options)) as server:
            outcomes = attempt(server.start) or attempt(self.function, server, cases)
        for data in directory.glob("data-*"):
            shutil.rmtree(data)
        return [outcomes] * len(cases) if isinstance(outcomes, Failed) else outcomes
