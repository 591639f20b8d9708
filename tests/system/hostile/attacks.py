"""The attacks, in the order they run. Each opens connections that keep going until it is stopped.
"""

import asyncio
import collections
import contextlib
import itertools
import resource
import struct

from cluster import NODES
from hostile import LARGE_VALUE_BYTES, filler_keys
from wire import GIB, KIB, MIB, ErrorReply, Link, encode

# `store` is the data set that the attack needs. `prepare` runs before the measurement begins, and
# its result is passed to `start`. If an attack `spoils` the data set, it is rebuilt afterwards.
Attack = collections.namedtuple("Attack", "name store start prepare spoils")
ATTACKS = []

SLOW_PATTERN = "*" + "a" * 50 + "[b-z]*"


def add(name, store, start, prepare=None, spoils=False):
    ATTACKS.append(Attack(name, store, start, prepare, spoils))


def attack(store, **options):
    def register(start):
        add(start.__name__.replace("_", "-"), store, start, **options)
        return start

    return register


def commands(*lines):
    return [encode(*it.split()) for it in lines]


def script(source, *arguments):
    return encode("EVAL", source, 0, *arguments)


def transaction(requests):
    return encode("MULTI") + requests + encode("EXEC")


# Single slow commands.


@attack("collections")
def set_algebra(user):
    user.flood(commands(
        "SUNIONSTORE result:0 set set2", "SDIFFSTORE result:0 set set2", "SUNION set set2",
        "SINTERSTORE result:0 set set2", "SINTERCARD 2 set set2",
    ))


@attack("collections")
def sorted_set_algebra(user):
    user.flood(commands(
        "ZUNIONSTORE result:0 3 zset set set2 WEIGHTS 2 3 5", "ZUNION 2 zset set2 WITHSCORES",
        "ZINTERSTORE result:0 2 zset set AGGREGATE MAX", "ZDIFFSTORE result:0 2 zset set2",
        "ZRANGESTORE result:0 zset 0 -1 REV",
    ))


@attack("collections")
def repeated_keys(user):
    """Repeating a key many times makes a command arbitrarily expensive with little data."""
    user.climb(lambda size: encode("SUNIONSTORE", "result:0", *["set", "set2"] * size), 1, 4096)
    user.climb(lambda size: encode("ZUNIONSTORE", "result:0", size, *["zset"] * size), 1, 4096)


@attack("collections")
def sort(user):
    user.flood(commands(
        "SORT list LIMIT 0 1", "SORT set ALPHA DESC STORE result:0", "SORT_RO zset ALPHA",
        "SORT list BY weight:*->field" + " GET value:*" * 8,
        "SORT list BY nosort" + " GET #" * 64,
    ))


@attack("collections")
def patterns(user):
    member_pattern = "*[" + "x" * 2000 + "]*"
    user.flood([
        encode("KEYS", SLOW_PATTERN),
        encode("SCAN", 0, "MATCH", SLOW_PATTERN, "COUNT", 10**9),
        encode("HSCAN", "hash", 0, "MATCH", member_pattern, "COUNT", 10**9),
        encode("ZSCAN", "zset", 0, "MATCH", "*?" * 8 + "x", "COUNT", 10**9),
    ])


@attack("collections")
def list_scans(user):
    user.flood(commands(
        "LREM list 0 none", "LPOS list none COUNT 0", "LINSERT list BEFORE none x",
        "LPOS list none RANK -1", "LRANGE list 0 -1",
    ), depth=16)


@attack("collections")
def random_members(user):
    user.climb(lambda size: encode("SRANDMEMBER", "set", -size), 100_000, 2**40, [1])
    user.climb(lambda size: encode("HRANDFIELD", "hash", -size, "WITHVALUES"), 100_000, 2**40, [2])
    user.climb(lambda size: encode("ZRANDMEMBER", "zset", -size, "WITHSCORES"), 100_000, 2**40, [3])


@attack("collections")
def large_strings(user):
    user.flood([
        encode("DEL", "result:0") + encode("SETRANGE", "result:0", LARGE_VALUE_BYTES, "x"),
        encode("COPY", "large", "result:1", "REPLACE") + encode("SETBIT", "result:1", 7, 1),
        *commands("SETRANGE large 1 y", "BITCOUNT large", "BITFIELD large INCRBY u8 0 1"),
    ], depth=32)


@attack("collections")
def copy_and_dump(user):
    keys = ("zset", "hash", "stream", "list")
    copies = [encode("COPY", it, "result:0", "REPLACE") for it in keys]
    user.flood(copies + [encode("DUMP", it) for it in keys], depth=4)


def dump_payload(body):
    """Appends the version and the CRC-64 that RESTORE checks."""
    table = []
    for entry in range(256):
        for _ in range(8):
            entry = (entry >> 1) ^ (0x95AC9329AC4BC9B5 if entry & 1 else 0)
        table.append(entry)

    body, checksum = body + struct.pack("<H", 10), 0
    for byte in body:
        checksum = table[(checksum ^ byte) & 255] ^ (checksum >> 8)
    return body + struct.pack("<Q", checksum)


async def restore_payloads(user):
    """A set of many small integers, and lists of strings that LZF expands 88 times."""

    def length(number):
        return b"\x80" + struct.pack(">I", number)

    members = (b"\xc2" + struct.pack("<i", it) for it in range(user.elements))
    payloads = [b"\x02" + length(user.elements) + b"".join(members)]
    compressed = b"\x00a" + b"\xe0\xff\x00" * 4000
    string = b"\xc3" + length(len(compressed)) + length(1 + 264 * 4000) + compressed
    payloads += [b"\x01" + length(count) + string * count for count in (30, 300)]
    return [encode("RESTORE", "result:0", 0, dump_payload(it), "REPLACE") for it in payloads]


add("restore", "collections", lambda user, requests: user.flood(requests), restore_payloads)


@attack("collections")
def transactions(user):
    write, read = commands("LREM list 0 none", "SINTERCARD 2 set set2")
    user.climb(lambda size: transaction(write * size), 8, 65_536)
    user.climb(lambda size: transaction(read * size), 1, 65_536)


FUZZ_TEMPLATES = """\
SUNION S+; SINTER S+; SDIFF S+; SDIFFSTORE D S+; SINTERSTORE D S+; ZUNION 3 Z Z Z; ZINTER 3 Z Z Z
ZDIFF 3 Z Z Z; ZINTERCARD 3 Z Z Z LIMIT N; SORT K BY P GET P GET P; SORT K ALPHA LIMIT N N; KEYS P
SORT K BY P ALPHA STORE D; SSCAN S 0 MATCH P COUNT N; SCAN 0 MATCH P COUNT N; SRANDMEMBER S N
ZRANDMEMBER zset N WITHSCORES; HRANDFIELD hash N; ZRANGEBYSCORE zset -inf +inf LIMIT N N; DUMP K
ZRANGESTORE D zset N N; XREVRANGE stream + - COUNT N; XINFO STREAM stream FULL COUNT N; HGETALL hash
LPOS list none RANK N; MEMORY USAGE K SAMPLES N; EXISTS K+; COPY K D REPLACE; GETRANGE large N N"""


async def fuzz(user):
    """Times random commands, and returns the three that took longest."""
    choice = user.random.choice
    templates = [it.split() for it in FUZZ_TEMPLATES.replace("\n", ";").split(";")]
    values = {
        "S": ["set", "set2"],
        "Z": ["zset", "set", "set2"],
        "K": ["set", "zset", "list", "hash", "stream"],
        "D": ["result:0"],
        "N": [0, -1, user.elements - 1, -user.elements, 10**6, -(10**6), 2**31, -(2**31)],
        "P": ["#", "*", "*->x", "a" * 4000 + "*", SLOW_PATTERN, "*[" + "x" * 500 + "]", "*?" * 40],
    }

    def expand(word):
        if word[1:] == "+":
            return [choice(values[word[0]]) for _ in range(choice([2, 8, 32]))]
        return [choice(values.get(word, [word]))]

    seconds, clock = {}, asyncio.get_running_loop().time
    deadline = clock() + user.cluster.options.attack_seconds
    while clock() < deadline:
        request = encode(*(it for word in choice(templates) for it in expand(word)))
        seconds[request] = await user.time_alone(request)
    return sorted(seconds, key=seconds.get)[-3:]


add("fuzzed", "collections", lambda user, requests: user.flood(requests), fuzz)


# Many commands, each of which may be too small to be charged to its user.


def add_pipeline(name, make, microseconds):
    async def calibrate(user):
        # The second estimate starts near the target, where fixed costs distort it less.
        size = 200
        for _ in range(2):
            seconds = await user.time_alone(make(size) * 200) / 200
            size = max(1, min(user.elements, round(size * microseconds / 1e6 / seconds)))
        return make(size)

    def start(user, request):
        user.flood([request], each=8, depth=1000)

    add(f"{name}-{microseconds}us", "collections", start, calibrate)


for target in (50, 400):
    add_pipeline("reads", lambda size: encode("LPOS", "list", "none", "MAXLEN", size), target)
    add_pipeline("writes", lambda size: encode("ZRANGESTORE", "result:0", "zset", 0, size), target)
add_pipeline("scripts", lambda size: script("for i = 1, ARGV[1] * 50 do end", size), 200)


@attack("collections")
def tiny_commands(user):
    user.flood(commands("INCR result:0", "GET result:0"), each=16, depth=1000)


@attack("collections", spoils=True)
def consumer_groups(user):
    """Pending entries grow the store through commands that are not meant to add data."""
    numbers = itertools.count()

    def read(group):
        return encode("XREADGROUP", "GROUP", group, "c" * 1000, "STREAMS", "stream", ">")

    def create(group):
        return encode("XGROUP", "CREATE", "stream", group, 0)

    async def behaviour(link):
        # The groups are created ahead, because a full store rejects new ones.
        groups = [next(numbers) for _ in range(500)]
        await user.call(link, b"".join(map(create, groups)))
        for group in groups:
            claim = encode("XAUTOCLAIM", "stream", group, "d" * 1000, 0, 0, "COUNT", 10**6)
            await user.call(link, read(group) + claim)

    user.samples["read"] = encode("XGROUP", "DESTROY", "stream", 0) + create(0) + read(0)
    user.connect(user.nodes(2), behaviour)


# Scripts.


@attack("empty")
def endless_scripts(user):
    # The argument is larger than a batch, so each script gets a log entry of its own.
    user.flood([
        script("while true do end", b"x" * 132 * KIB),
        script("return string.find(string.rep('a', 5000), '.-.-.-.-b')"),
        script("while true do pcall(redis.call, 'LPOS', 'wide', 'none') end"),
    ])


@attack("empty")
def allocating_scripts(user):
    strings = "local t = {} for i = 1, ARGV[1] + 0 do t[i] = string.rep('x', 2^20 - i) end"
    tables = "local t = {} for i = 1, ARGV[1] * 10000 do t[i] = {i} end return #cjson.encode(t)"
    user.climb(lambda mib: script(strings, mib), 8, 2048)
    user.climb(lambda mib: script(tables, mib), 8, 2048)


@attack("empty")
def writing_scripts(user):
    large = """local value = string.rep('x', 2^20)
        for i = 1, ARGV[1] + 0 do redis.call('SET', 'result:' .. i % 4, value) end"""
    small = "for i = 1, ARGV[1] + 0 do redis.call('HSET', 'result:4', i % 1000, i) end"
    user.climb(lambda mib: script(large, mib), 1, 2048)
    user.climb(lambda count: script(small, count), 10_000, 10**8)


@attack("empty")
def script_replies(user):
    # All elements are the same string or table, so the reply is far larger than the script's heap.
    flat = """local t, value = {}, string.rep('x', 2^16)
        for i = 1, ARGV[1] / 2^16 do t[i] = value end return t"""
    nested = "local t = {1} for i = 1, math.log(ARGV[1] / 12) / math.log(2) do t = {t, t} end"
    user.climb(lambda size: script(flat, size), MIB, 2 * GIB)
    user.climb(lambda size: script(nested + " return t", size), MIB, 2 * GIB, [user.leader])


# Buffers.


@attack("empty")
def large_replies(user):
    user.climb(lambda count: encode("MGET", *["large"] * count), 1, 256, user.nodes(2))
    user.climb(lambda count: transaction(encode("LRANGE", "wide", 0, -1) * count), 1, 512)


@attack("empty")
def unread_replies(user):
    requests = [encode("MGET", *["large"] * count) for count in (1, 2, 4, 7)]
    requests += [encode("LRANGE", "wide", 0, -1), script("return redis.call('GET', 'large')")]
    # The write sends the transaction through the log, so every replica has to keep the reply.
    requests.append(transaction(encode("DEL", "none") + encode("GET", "large") * 7))
    user.samples.update(zip(requests, requests))
    turns = itertools.cycle(requests)
    user.hold(lambda: next(turns) * 20, each=32)


@attack("empty")
def large_writes(user):
    user.flood([encode("SET", "result:0", b"x" * LARGE_VALUE_BYTES)], each=8)


@attack("empty")
def incomplete_requests(user):
    value = b"x" * LARGE_VALUE_BYTES
    turns = itertools.cycle([
        encode("SET", "result:0", value)[:-10],
        encode("MSET", "result:0", value, "result:1", value)[:-10],
        b"*1048576\r\n$3\r\nDEL\r\n" + b"$1\r\nx\r\n" * 1_000_000,
        encode("MULTI") + encode("SET", "result:0", value[: 64 * KIB]) * 120,
        encode("WATCH", *(b"%0100d" % it for it in range(65_000))),
    ])
    user.hold(lambda: next(turns), each=50)


def crowd(user, request):
    """Opens connections until they are refused, and sends `request` on each."""
    # This process may run out of file descriptors before filling three replicas, so start with the
    # leader.
    places = iter(range(resource.getrlimit(resource.RLIMIT_NOFILE)[0] - 2000))

    async def open_connections():
        with contextlib.ExitStack() as links:
            for node in sorted(NODES, key=lambda it: it != user.leader):
                try:
                    for _ in places:
                        link = links.enter_context(Link(user.cluster.port(node), is_deaf=True))
                        await link.open()
                        await link.send(request)
                        user.outcomes["crowd"] += 1
                except (OSError, ErrorReply) as error:
                    user.count(str(error))
            await asyncio.Event().wait()

    for _ in range(64):
        user.spawn(open_connections())


@attack("empty")
def connections(user):
    crowd(user, encode("SET", "result:0", b"x" * 16 * KIB)[:-10])


@attack("empty")
def busy_connections(user):
    user.flood(commands("LPOS wide none", "LREM wide 0 none"), each=300, depth=50)


@attack("empty")
def blocked_clients(user):
    many_keys = encode("BLPOP", *(f"none:{it}" for it in range(100_000)), 0)
    streams = encode("XREAD", "BLOCK", 0, "STREAMS", *range(50_000), *["$"] * 50_000)
    turns = itertools.cycle([many_keys, streams])
    user.hold(lambda: next(turns), each=8)

    # Each of these waiters passes the element on, so one push wakes them all.
    user.hold(lambda: encode("BLMOVE", "result:5", "result:5", "LEFT", "RIGHT", 0) * 20, each=150)
    user.flood([encode("RPUSH", "result:5", "x"), encode("DEL", "result:5")], each=1)


@attack("empty")
def deaf_subscribers(user):
    # A channel's subscribers share each message, so using several channels takes more memory.
    channels = itertools.cycle(range(16))
    user.hold(lambda: encode("SUBSCRIBE", next(channels)), each=48)
    user.hold(lambda: encode("PSUBSCRIBE", "*", "?*", "__key*"), each=4)
    user.flood([encode("PUBLISH", it, b"m" * (MIB << it % 3)) for it in range(16)], each=1)


@attack("empty")
def subscriptions(user):
    numbers = itertools.count()
    requests = [
        encode("SUBSCRIBE", *(b"########%d%s" % (it, b"a" * 100) for it in range(30_000))),
        encode("PSUBSCRIBE", *(f"{SLOW_PATTERN}########{it}" for it in range(5000))),
    ]

    async def subscribe(link):
        # Each connection gets names of its own, so that the server cannot share them.
        number = next(numbers)
        await link.send(requests[number % 2].replace(b"########", b"%08d" % number))
        user.outcomes["subscribed"] += 1
        while True:
            await link.receive()

    user.connect(user.nodes(12), subscribe)
    channels = encode("PUBSUB", "CHANNELS", SLOW_PATTERN)
    user.flood([encode("PUBLISH", "a" * 200, "m"), channels, transaction(channels * 20)], depth=4)


def checkpoints(user):
    async def request():
        while True:
            await asyncio.to_thread(user.cluster.request_checkpoints)
            await asyncio.sleep(2)

    user.spawn(request())


def overwrite(user):
    """Replaces all data of a full store by values of other sizes, during checkpoints."""
    blocks = len(user.filler_sizes)
    turns = itertools.count()
    sizes = (1000, 70_000, 4100, 520_000, 16_500, 260_000)

    async def behaviour(link):
        for turn in turns:
            block, size = turn % blocks, sizes[turn // blocks % len(sizes)]
            old_keys = filler_keys(block, user.filler_sizes[block])
            user.filler_sizes[block] = size

            # A few old values remain, so that the allocator cannot release their pages.
            request = encode("DEL", *(key for at, key in enumerate(old_keys) if at % 32 != 31))
            # SETRANGE changes the data much faster than the log could carry the values.
            words = ("SET", b"v" * size) if turn % 8 == 0 else ("SETRANGE", size, "x")
            request += b"".join(encode(words[0], it, *words[1:]) for it in filler_keys(block, size))
            if user.dense_keys:
                key = user.dense_keys[turn % len(user.dense_keys)]
                request += encode("DEL", key) + encode("ZUNIONSTORE", key, 1, "dense")

            user.samples["block"] = request
            await user.call(link, request)

    user.connect(user.nodes(2), behaviour)
    checkpoints(user)


def together(*starts):
    def start(user):
        for it in starts:
            it(user)

    return start


BUFFERS = (unread_replies, incomplete_requests, deaf_subscribers, large_writes, blocked_clients)
SCRIPTS = (allocating_scripts, writing_scripts, script_replies)
EVERYTHING = (*BUFFERS, *SCRIPTS, subscriptions, connections)

add("all-buffers", "empty", together(*BUFFERS))
add("everything", "empty", together(*EVERYTHING))
add("full-overwrite", "full", overwrite)
add("full-scripts", "full", together(overwrite, *SCRIPTS))
add("full-all-buffers", "full", together(overwrite, *BUFFERS))
add("full-everything", "full", together(overwrite, *EVERYTHING))
