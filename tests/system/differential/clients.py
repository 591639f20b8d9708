"""Runs each client library in a driver process, so that scenarios are written only once.

A driver takes its connection settings as a JSON argument. It answers each input line
`{"mode": ..., "commands": [[...], ...]}` with `{"replies": [...]}` or `{"error": "..."}`.
The mode is `serial`, `pipeline`, `transaction` or `parallel` (one worker per command).
"""

import json
import os
import pathlib
import select
import subprocess
import sys

from launcher import Failure, require
from servers import password

DRIVERS = pathlib.Path(__file__).resolve().parent / "drivers"
REDIGO = DRIVERS.parents[3] / "target/differential/redigo"
COMMANDS = {
    "redis-py": [sys.executable, DRIVERS / "redis_py.py"],
    "ioredis": ["node", DRIVERS / "ioredis.cjs"],
    "phpredis": ["php", DRIVERS / "phpredis.php"],
    "predis": ["php", DRIVERS / "predis.php"],
    "redigo": [REDIGO],
}
ALL = list(COMMANDS)
# PHP has no threads, so its drivers lack the parallel mode.
PARALLEL = ["redis-py", "ioredis", "redigo"]
TIMEOUT = 45


def build():
    environment = dict(os.environ, GO111MODULE="off", GOPATH="/usr/share/gocode")
    subprocess.run(["go", "build", "-o", REDIGO, DRIVERS / "redigo.go"], env=environment,
                   check=True, timeout=300)


class ClientError(Failure):
    """An error that the library reported to the application."""


class Client:
    def __init__(self, name, port=0, sentinels=(), sentinel_login=False):
        self.name = name
        config = {"port": port, "sentinels": sentinels, "sentinelLogin": sentinel_login,
                  "user": "app", "password": password("app")}
        self.process = subprocess.Popen([*COMMANDS[name], json.dumps(config)], text=True,
                                        stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def send(self, mode, commands):
        request = {"mode": mode, "commands": [list(map(str, command)) for command in commands]}
        print(json.dumps(request), file=self.process.stdin, flush=True)

    def receive(self):
        readable, _, _ = select.select([self.process.stdout], [], [], TIMEOUT)
        require(readable, f"timed out after {TIMEOUT} s")
        line = self.process.stdout.readline()
        require(line.startswith("{"), f"the driver crashed: {line}")
        response = json.loads(line)
        if "error" in response:
            raise ClientError(response["error"])
        return response["replies"]

    def run(self, mode, commands):
        self.send(mode, commands)
        return self.receive()

    def call(self, *command):
        return self.run("serial", [command])[0]

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        self.process.kill()
        self.process.__exit__(*exception)
