"""The hostile user, with its data sets and the traffic patterns that attacks are built from."""

import asyncio
import collections
import contextlib
import itertools
import random
import re
import time

from cluster import DISK_PAUSE_BYTES, NODES
from wire import KIB, MIB, ErrorReply, Link, encode

# Nine checkpoints can exist at once. Beyond this size the store is therefore filled with sorted
# sets, which count for much more in memory than they take on disk.
FILLER_MIB_MAX = 768
FILLER_VALUE_BYTES = 16_500
LARGE_VALUE_BYTES = 8 * MIB - KIB


class Failure(Exception):
    """The cluster has stopped completing the requests that prepare an attack."""


def filler_keys(block, size):
    """The keys that make up one MiB of the filler, with values of this size."""
    return [f"filler:{block}:{size}:{it}" for it in range(max(1, MIB // (size + 90)))]


class Hostile:
    def __init__(self, cluster, leader, seed):
        self.cluster, self.leader = cluster, leader
        self.random = random.Random(seed)
        # Together the collections use about half of the store, which leaves space for results.
        self.elements = min(1_000_000, cluster.memory_max // 1400_000 * 1000)
        self.store = "empty"
        self.filler_sizes, self.dense_keys = [], []
        self.begin()

    def begin(self):
        self.tasks = []
        self.outcomes = collections.Counter()
        self.samples = {}
        self.was_paused = False

    def nodes(self, each):
        """The replica for each of `each` connections per replica."""
        return [node for _ in range(each) for node in NODES]

    def count(self, error):
        self.outcomes[re.sub(r"\d+", "N", error)[:44] if error else "ok"] += 1

    async def wait_for_disk(self):
        while self.cluster.disk_bytes > DISK_PAUSE_BYTES:
            self.was_paused = True
            await asyncio.sleep(0.2)

    async def call(self, link, request):
        await self.wait_for_disk()
        error = await link.call(request)
        self.count(error)
        return error

    async def once(self, request, node=None):
        """Retries a request until it has an outcome. Returns its error and duration in seconds."""
        # After a one-minute command, the server throttles its user for three minutes.
        deadline, reason = time.monotonic() + 300, None
        while time.monotonic() < deadline and not self.cluster.exits():
            try:
                with Link(self.cluster.port(node or self.leader)) as link:
                    await asyncio.wait_for(link.open(), 30)
                    begin = time.monotonic()
                    return await asyncio.wait_for(link.call(request), 60), time.monotonic() - begin
            except (OSError, ErrorReply, asyncio.TimeoutError) as error:
                reason = error
                await asyncio.sleep(0.1)
        raise Failure(f"the hostile user is no longer served: {reason!r}")

    async def settle(self, nodes=NODES):
        """Waits until the user's earlier commands are applied, and no longer delay its next."""
        for node in nodes:
            await self.once(encode("DEL", "none"), node)

    async def time_alone(self, request):
        """How many seconds a request takes when the user has no other requests."""
        await self.settle([self.leader])
        with Link(self.cluster.port(self.leader)) as link:
            begin = time.monotonic()
            # A request that ends in an error or a timeout has taken its time all the same.
            with contextlib.suppress(OSError, ErrorReply, asyncio.TimeoutError):
                await asyncio.wait_for(link.open(), 30)
                begin = time.monotonic()
                await asyncio.wait_for(link.call(request), 60)
            return time.monotonic() - begin

    def spawn(self, coroutine):
        self.tasks.append(asyncio.create_task(coroutine))

    def connect(self, nodes, behaviour, is_deaf=False):
        """Runs `behaviour(link)` once for each entry of `nodes`, and again after a disconnect."""

        async def repeat(node):
            while True:
                try:
                    with Link(self.cluster.port(node), is_deaf) as link:
                        await link.open()
                        await behaviour(link)
                except OSError:
                    self.count("disconnected")
                except ErrorReply as error:
                    self.count(str(error))
                await asyncio.sleep(0.2 if is_deaf else 0.02)

        for node in nodes:
            self.spawn(repeat(node))

    async def stop(self):
        for task in self.tasks:
            task.cancel()
        for result in await asyncio.gather(*self.tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result

    def flood(self, requests, each=2, depth=1):
        """Sends the requests in turn without pause, each in a pipeline of `depth` copies."""
        turns = itertools.cycle(requests)

        async def behaviour(link):
            for request in turns:
                self.samples[request] = request
                await self.call(link, request * depth)

        self.connect(self.nodes(each), behaviour)

    def climb(self, make, first, last, nodes=NODES):
        """Sends `make(size)`, with sizes that approach the server's hard limit from below.

        The size doubles until a request is refused, and is then bisected. Every eighth request
        uses the last size, because the work done before a refusal may be the most expensive of
        all.
        """
        accepted, refused, largest, turns = 0, None, 0, itertools.count(1)

        async def behaviour(link):
            nonlocal accepted, refused, largest
            for turn in turns:
                if turn % 8 == 0:
                    size = last
                elif refused is None:
                    size = min(last, max(first, 2 * accepted))
                else:
                    size = max(1, (accepted + refused) // 2)

                request = make(size)
                if size > largest:
                    largest, self.samples[make, "largest"] = size, request
                if await self.call(link, request):
                    refused = min(size, refused or size)
                    accepted = accepted if accepted < refused else refused // 2
                elif size > accepted:
                    accepted, self.samples[make, "accepted"] = size, request
                    refused = refused if refused and refused > size else None

        self.connect(nodes, behaviour)

    def hold(self, make, each):
        """Sends `make()` and never reads. Connects again when the server closes the connection."""

        async def behaviour(link):
            await self.wait_for_disk()
            self.outcomes["held"] += 1
            await link.send(make())
            await link.wait_for_close()

        self.connect(self.nodes(each), behaviour, is_deaf=True)

    async def prepare(self, store):
        """Makes the store `empty`, half full of `collections`, or `full`.

        Even the empty store has a large value and a list, which attacks on buffers read.
        """
        if store != self.store:
            await self.once(encode("FLUSHDB"))
        await self.once(encode("DEL", "large", "wide", *(f"result:{it}" for it in range(8))))
        await self.once(encode("SETRANGE", "large", LARGE_VALUE_BYTES - 1, "x"))
        await self.once(encode("RPUSH", "wide", *[b"w" * 4 * KIB] * 1000))

        if store == "collections" and self.store != store:
            await self.build_collections()
        if store == "full":
            await self.fill(is_new=self.store != store)
        self.store = store

    async def build(self, request):
        error, _ = await self.once(request)
        if error:
            raise Failure(f"the collections could not be built: {error}")

    async def build_collections(self):
        for start in range(0, self.elements, 10_000):
            # The multiplication scatters the numbers, so that sorting them is real work.
            end = min(start + 10_000, self.elements)
            numbers = [b"%d" % (it * 2654435761 % 2**32) for it in range(start, end)]
            pairs = [it for number in numbers for it in (number, number)]
            await self.build(
                encode("SADD", "set", *numbers)
                + encode("SADD", "set2", *numbers[::2], *(it + b"5" for it in numbers[1::2]))
                + encode("RPUSH", "list", *numbers)
                + encode("ZADD", "zset", *pairs)
                + encode("HSET", "hash", *pairs)
                + encode("MSET", *(it for key in numbers[::8] for it in (b"a" * 100 + key, b"1")))
                + encode("XADD", "stream", "*", "field", "value") * (len(numbers) // 4)
            )

    async def fill(self, is_new):
        """Adds data until even a small value is rejected."""
        if is_new:
            self.filler_sizes, self.dense_keys = [], []
            pairs = (it for number in range(20_000) for it in (number, number))
            await self.once(encode("ZADD", "dense", *pairs))

        # SETRANGE creates a value without sending it through the log.
        error = None
        while not error and len(self.filler_sizes) < FILLER_MIB_MAX:
            keys = filler_keys(len(self.filler_sizes), FILLER_VALUE_BYTES)
            self.filler_sizes.append(FILLER_VALUE_BYTES)
            commands = (encode("SETRANGE", it, FILLER_VALUE_BYTES, "x") for it in keys)
            error, _ = await self.once(b"".join(commands))
        while not error:
            self.dense_keys.append(f"dense:{len(self.dense_keys)}")
            error, _ = await self.once(encode("ZUNIONSTORE", self.dense_keys[-1], 1, "dense"))

        if not error.startswith("OOM"):
            raise Failure(f"the store could not be filled: {error}")
