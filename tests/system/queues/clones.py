"""Seeds a backlog by cloning one real job, which is far faster than using any of the libraries.

We treat every key and element that contains one of the job's IDs as part of the job, so this
module does not need to know any library's format. A clone's IDs differ in their last eight bytes.
They keep their length, because both pickle and RESP store lengths.
"""

import collections
import socket

from launcher import Failure, require
from processes import CALL_SECONDS_MAX

PLACEHOLDER = b"<serial>"
JOBS_PER_BATCH = 1000
BATCHES_IN_FLIGHT = 4

# The names of the collections with an element for each job, and the number of a job's own keys.
Layout = collections.namedtuple("Layout", "collections keys_per_job")


def encode(*arguments):
    return b"".join(b"$%d\r\n%s\r\n" % (len(argument), argument) for argument in arguments)


def read(client, key):
    """The command that adds to the key, and the arguments for each of the key's elements."""
    kind = client.type(key)
    if kind == b"list":
        return b"RPUSH", [(element,) for element in client.lrange(key, 0, -1)]
    if kind == b"set":
        return b"SADD", [(member,) for member in client.smembers(key)]
    if kind == b"hash":
        return b"HSET", list(client.hgetall(key).items())
    if kind == b"zset":
        members = client.zrange(key, 0, -1, withscores=True)
        return b"ZADD", [(repr(score).encode(), member) for member, score in members]
    # The rest are counters and BullMQ's capped stream of events. They do not grow with a backlog.
    return None, []


def clone(server, ids, count):
    """Adds `count` clones of the job with these IDs, which must be the only job on the server."""
    def template(*arguments):
        """The encoded arguments, split at the places of a clone's serial number."""
        encoded = encode(*arguments)
        for each in map(str.encode, ids):
            encoded = encoded.replace(each, each[:-len(PLACEHOLDER)] + PLACEHOLDER)
        return encoded.split(PLACEHOLDER)

    own_keys, shared = [], []
    for key in server.client.keys():
        command, elements = read(server.client, key)
        if len(template(key)) > 1:
            require(command, f"cannot clone the key {key}: its type is not supported")
            arguments = [command, key, *(part for element in elements for part in element)]
            first, *rest = template(*arguments)
            own_keys.append([b"*%d\r\n" % len(arguments) + first, *rest])
        else:
            shared += [(command, key, len(element), template(*element))
                       for element in elements if len(template(*element)) > 1]

    def batches():
        for first in range(0, count, JOBS_PER_BATCH):
            # No hexadecimal ID contains a "g", so no clone has the ID of the original.
            serials = [b"g%07x" % n for n in range(first, min(first + JOBS_PER_BATCH, count))]
            requests = [serial.join(parts) for parts in own_keys for serial in serials]
            for command, key, width, parts in shared:
                header = b"*%d\r\n" % (2 + width * len(serials)) + encode(command, key)
                requests.append(header + b"".join([serial.join(parts) for serial in serials]))
            yield requests

    send(server.port, batches())
    return Layout([key.decode() for _, key, _, _ in shared], len(own_keys))


def send(port, batches):
    """Pipelines batches of encoded requests, each of which must return an integer."""
    with socket.create_connection(("127.0.0.1", port), CALL_SECONDS_MAX) as connection:
        replies, in_flight = connection.makefile("rb"), collections.deque()

        def receive_batch():
            for _ in range(in_flight.popleft()):
                reply = replies.readline()
                if not reply.startswith(b":"):
                    raise Failure(f"seeding failed: {reply.decode() or 'connection closed'}")

        for requests in batches:
            connection.sendall(b"".join(requests))
            in_flight.append(len(requests))
            if len(in_flight) == BATCHES_IN_FLIGHT:
                receive_batch()
        while in_flight:
            receive_batch()
