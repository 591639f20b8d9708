"""The server's data set, and the loads on it."""

import hashlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

Command = Sequence[object]

# resp_load.c replaces this with a random number.
ANY = "#####"
KEYS, COLLECTIONS, HUGE_KEYS = 100_000, 100, 8
ELEMENT, VALUE, LARGE, HUGE = ("v" * size for size in (16, 64, 16 << 10, 1 << 20))

SCRIPTS = {
    "lock": "if redis.call('GET', KEYS[1]) == ARGV[1] then return 0 end "
            "return redis.call('SET', KEYS[1], ARGV[1])",
    "read": "return redis.call('GET', KEYS[1])",
    "ten": "for i = 1, 10 do redis.call('HSET', KEYS[1], i, ARGV[1]) end return 1",
    "loop": "local s = 0 for i = 1, 2000 do s = s + i % 7 end return s",
}


class Workload(NamedTuple):
    name: str
    # Each shape is CONNECTIONS×DEPTH. A pipeline repeats the commands DEPTH times.
    shapes: str
    commands: Sequence[Command]
    keys: int = KEYS
    writes: bool = False
    tls: bool = False
    subscribers: int = 0


def data_set() -> Iterator[Command]:
    for number in range(KEYS):
        yield "SET", f"key:{number:05}", VALUE
    for number in range(COLLECTIONS):
        suffix = f"{number:05}"
        fields = [word for it in range(100) for word in (f"field{it}", ELEMENT)]
        scores = [word for it in range(1000) for word in (it + 0.5, f"member{it}")]
        yield "HSET", f"hash:{suffix}", *fields
        yield "HSET", f"small:{suffix}", *fields[:20]
        yield "RPUSH", f"list:{suffix}", *[ELEMENT] * 500
        yield "ZADD", f"zset:{suffix}", *scores
        yield "SADD", f"set:{suffix}", *(f"member{it}" for it in range(100))
        yield "SET", f"16k:{suffix}", LARGE
        for job in range(200):
            yield "XADD", f"stream:{suffix}", "*", "job", job, "data", ELEMENT
    for number in range(HUGE_KEYS):
        yield "SET", f"1m:{number:05}", HUGE
    yield "XGROUP", "CREATE", "jobs", "group", "$", "MKSTREAM"
    for text in SCRIPTS.values():
        yield "SCRIPT", "LOAD", text


def commands(*lines: str) -> list[Command]:
    return [line.split() for line in lines]


def script(name: str, arguments: str) -> list[Command]:
    return commands(f"EVALSHA {hashlib.sha1(SCRIPTS[name].encode()).hexdigest()} {arguments}")


SET, GET, INCR = f"SET key:{ANY} {VALUE}", f"GET key:{ANY}", f"INCR count:{ANY}"
GET_HUGE, PUBLISH = f"GET 1m:{ANY}", f"PUBLISH news {VALUE}"
CAPPED = "MAXLEN ~ 10000 *"

WORKLOADS = [
    Workload("`SET`", "1×1 50×1 50×16", commands(SET), writes=True),
    Workload("`GET`", "1×1 50×1 50×16", commands(GET)),
    Workload("`MGET` of 100", "50×1", commands("MGET" + f" key:{ANY}" * 100)),
    Workload("`INCR`", "50×16", commands(INCR), writes=True),
    Workload("`SET EX`", "50×16", commands(f"SET ttl:{ANY} {VALUE} EX 1000"), writes=True),
    Workload("`HSET`", "50×16", commands(f"HSET bighash {ANY} {VALUE}"), writes=True),
    Workload("`HGETALL` of 10", "50×16", commands(f"HGETALL small:{ANY}"), COLLECTIONS),
    Workload("`HGETALL` of 100", "50×4", commands(f"HGETALL hash:{ANY}"), COLLECTIONS),
    Workload("`LPUSH`, `RPOP`", "50×8",
             commands(f"LPUSH list:{ANY} {ELEMENT}", f"RPOP list:{ANY}"), COLLECTIONS, writes=True),
    Workload("`LRANGE` of 100", "50×4", commands(f"LRANGE list:{ANY} 0 99"), COLLECTIONS),
    Workload("`SMEMBERS` of 100", "50×4", commands(f"SMEMBERS set:{ANY}"), COLLECTIONS),
    Workload("`ZADD`", "50×16", commands(f"ZADD bigzset {ANY} member{ANY}"), writes=True),
    Workload("`ZRANGE WITHSCORES` of 100", "50×4",
             commands(f"ZRANGE zset:{ANY} 400 499 WITHSCORES"), COLLECTIONS),
    Workload("`XADD`", "50×16", commands(f"XADD events {CAPPED} job {ANY} data {VALUE}"),
             writes=True),
    Workload("`XRANGE` of 100", "50×4", commands(f"XRANGE stream:{ANY} - + COUNT 100"),
             COLLECTIONS),
    Workload("`XADD`, `XREADGROUP`", "50×8",
             commands(f"XADD jobs {CAPPED} data {VALUE}",
                      "XREADGROUP GROUP group me COUNT 1 NOACK STREAMS jobs >"), writes=True),
    Workload("`MULTI` of 3", "50×1 50×8", commands("MULTI", INCR, SET, GET, "EXEC"), writes=True),
    Workload("script: `GET`, `SET`", "1×1 50×1 50×16", script("lock", f"1 lock:{ANY} {ANY}"),
             writes=True),
    Workload("script: `GET`", "50×1 50×16", script("read", f"1 key:{ANY}")),
    Workload("script: 10 `HSET`", "50×1", script("ten", f"1 ten:{ANY} {ANY}"), 1000, writes=True),
    Workload("script: loop of 2,000", "50×1", script("loop", "0")),
    Workload("`PUBLISH` to 1", "1×1 50×16", commands(PUBLISH), subscribers=1),
    Workload("`PUBLISH` to 100", "10×4", commands(PUBLISH), subscribers=100),
    Workload("`SCAN` of 100", "50×4", commands("SCAN 0 COUNT 100")),
    Workload("`SCAN MATCH` of 1,000", "50×1", commands("SCAN 0 MATCH none* COUNT 1000")),
    Workload("`SET` of 16 KiB", "50×1", commands(f"SET 16k:{ANY} {LARGE}"), COLLECTIONS,
             writes=True),
    Workload("`GET` of 16 KiB", "50×1", commands(f"GET 16k:{ANY}"), COLLECTIONS),
    Workload("`SET` of 1 MiB", "4×1", commands(f"SET 1m:{ANY} {HUGE}"), HUGE_KEYS, writes=True),
    Workload("`GET` of 1 MiB", "4×1", commands(GET_HUGE), HUGE_KEYS),
    Workload("TLS: `SET`", "50×16", commands(SET), writes=True, tls=True),
    Workload("TLS: `GET`", "50×1 50×16", commands(GET), tls=True),
    Workload("TLS: `GET` of 1 MiB", "4×1", commands(GET_HUGE), HUGE_KEYS, tls=True),
]
