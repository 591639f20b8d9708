"""Driver for redis-py. See ../clients.py for the protocol."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor

import redis


def connect(config):
    login = {"username": config["user"], "password": config["password"]}
    if not config["sentinels"]:
        return redis.Redis("127.0.0.1", config["port"], decode_responses=True, **login)
    sentinel = redis.Sentinel([("127.0.0.1", port) for port in config["sentinels"]],
                              sentinel_kwargs=login if config["sentinelLogin"] else None)
    return sentinel.master_for("mymaster", decode_responses=True, **login)


def execute(client, mode, commands):
    if mode == "serial":
        return [client.execute_command(*command) for command in commands]
    if mode == "parallel":
        with ThreadPoolExecutor(len(commands)) as threads:
            return list(threads.map(lambda command: client.execute_command(*command), commands))
    pipeline = client.pipeline(transaction=mode == "transaction")
    for command in commands:
        pipeline.execute_command(*command)
    return pipeline.execute()


def main():
    client = connect(json.loads(sys.argv[1]))
    for line in sys.stdin:
        try:
            response = {"replies": execute(client, **json.loads(line))}
        except redis.RedisError as error:
            response = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(response), flush=True)


main()
