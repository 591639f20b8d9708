"""Tests Sentinel discovery in each client, and the shape of Sentinel replies in each state."""

import functools
import itertools
import re

from clients import ALL, Client
from launcher import parse_info
from scenario import Scenario, attempt
from servers import ask
from wire import ErrorReply

STATES = {
    "healthy": lambda server: None,
    "electing": lambda server: server.start_election(),
    "partitioned": lambda server: server.partition(),
    "removed": lambda server: server.remove(),
    "down": lambda server: server.kill(server.nodes[0]),
}
PORT_KINDS = ["client-port", "sentinel-port"]
QUERIES = {
    "address": "SENTINEL get-master-addr-by-name mymaster",
    "unknown-name": "SENTINEL get-master-addr-by-name other",
    "master": "SENTINEL master mymaster",
    "masters": "SENTINEL masters",
    "replicas": "SENTINEL replicas mymaster",
    "sentinels": "SENTINEL sentinels mymaster",
    "ckquorum": "SENTINEL ckquorum mymaster",
    "myid": "SENTINEL myid",
}
# On the client port, these are the commands of a data server.
SENTINEL_PORT_QUERIES = {
    "role": "ROLE", "info": "INFO", "hello": "HELLO 2", "ping": "PING", "get": "GET key",
    "setname": "CLIENT SETNAME app", "subscribe": "SUBSCRIBE +switch-master",
}
MASTER_FIELDS = ["role-reported", "config-epoch", "num-slaves", "num-other-sentinels", "quorum"]


def pairs(reply):
    return dict(zip(reply[::2], reply[1::2]))


def shape(reply):
    """Masks the IDs and numbers that vary between runs."""
    if isinstance(reply, list):
        return instance_shape(pairs(reply)) if "runid" in reply else list(map(shape, reply))
    if isinstance(reply, str):
        return re.sub(r"^\d+$", "<number>", re.sub(r"^[0-9a-f]{40}$", "<id>", reply))
    return reply


def instance_shape(fields):
    """Keeps the fields that clients read. Predis reads the first five by position."""
    flags = set(fields["flags"].split(","))
    result = {"order": list(fields)[:5], "role": flags & {"master", "slave", "sentinel"}}
    names = ["ip", "port", "runid"]
    if "master" in flags:
        result["down"] = "s_down" in flags
        names += ["name", *MASTER_FIELDS]
    return result | {name: shape(fields.get(name)) for name in names}


def query(server, kind, name):
    ports, user = server.sentinels(kind)
    try:
        reply = ask(ports[0], *(QUERIES | SENTINEL_PORT_QUERIES)[name].split(), user=user)
    except ErrorReply as error:
        return "-" + str(error).split()[0]
    match name:
        case "info":
            info = parse_info(reply)
            return info.get("redis_mode") or info.get("server_mode")
        case "hello":
            return pairs(reply).get("mode")
        case "role":
            return [reply[0], *(type(item).__name__ for item in reply[1:])]
        case "ckquorum" if isinstance(reply, str):
            return reply.split()[0]
        case "sentinels":
            # Clients add these to their list, so they must be ports of the same kind.
            peers = {server.proxies.get(port, port) for port in ports[1:]}
            return {"are peers": {int(pairs(peer)["port"]) for peer in reply} == peers,
                    "shape": shape(reply)}
    return shape(reply)


def discover(server, kind, library):
    ports, user = server.sentinels(kind)
    key = f"{kind}:{library}"
    with Client(library, sentinels=ports, sentinel_login=bool(user)) as client:
        # Starting with a read makes Predis ask for replicas as well.
        return client.run("serial", [("GET", key), ("INCR", key), ("GET", key)])


def run(state, server, cases):
    STATES[state](server)
    return [attempt(discover if name in ALL else query, server, kind, name) for kind, name in cases]


def cases_in(state):
    if state != "down":
        yield from itertools.product(PORT_KINDS, QUERIES)
        yield from itertools.product(["sentinel-port"], SENTINEL_PORT_QUERIES)
    if state in ("healthy", "partitioned", "down"):
        yield from itertools.product(PORT_KINDS, ALL)


SCENARIOS = [
    Scenario(f"sentinel/{state}", list(cases_in(state)), functools.partial(run, state),
             {"sentinel": True})
    for state in STATES
]
