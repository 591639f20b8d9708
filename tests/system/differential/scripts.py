"""Runs the Lua scripts in `scripts.lua`, and compares their replies and error texts."""

import pathlib
import re

from launcher import ErrorReply
from scenario import Scenario
from servers import ask

HELPERS = (
    "local function show(...) local t = {...} "
    "for i = 1, select('#', ...) do t[i] = tostring(t[i]) end return table.concat(t, ' ') end "
    "local function keys(t) local s = '' for k in pairs(t) do s = s .. ' ' .. tostring(k) end "
    "return s end "
)
SOURCE = pathlib.Path(__file__).with_suffix(".lua").read_text()
CASES = {name: lines.splitlines()
         for name, lines in re.findall(r"(?m)^-- ([a-z-]+)\n((?:.+\n)+)", SOURCE)}


def evaluate(port, script):
    try:
        return ask(port, "EVAL", HELPERS + script, 1, "key", "a", "b", "c", user="app")
    except ErrorReply as error:
        # Only Valkey appends the script's hash and line.
        return "-" + re.sub(r" script: (\w+, )?on @user_script:\d+\.$", "", str(error))


def run(server, cases):
    port = server.leader()
    return [{script: evaluate(port, script) for script in CASES[name]} for (name,) in cases]


SCENARIOS = [Scenario("scripts", [(name,) for name in CASES], run)]
