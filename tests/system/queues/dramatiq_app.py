"""The Dramatiq application. `processes.py` describes its verbs."""

import os
import sys
import time

import dramatiq
from dramatiq.brokers.redis import MAINTENANCE_SCALE, RedisBroker
from dramatiq.middleware import CurrentMessage

from python_app import URL, record, timed

broker = RedisBroker(url=URL)
# This only gives a job access to its own ID. It sends no commands.
broker.add_middleware(CurrentMessage())
dramatiq.set_broker(broker)


@dramatiq.actor
def job(argument):
    record(CurrentMessage.get_current_message().message_id, len(argument))


def print_ids(message):
    print(message.message_id, message.options["redis_message_id"])


def milliseconds_ago(milliseconds):
    return int(time.time() * 1000) - milliseconds


def add(*sizes):
    for size in sizes:
        print_ids(job.send("x" * size))


def add_delayed():
    print_ids(job.send_with_options(args=("",), delay=1000))


def add_failed(_jobs):
    message = job.send("")
    consumer = broker.consume("default")
    consumer.nack(next(consumer))
    expired = {message.options["redis_message_id"]: milliseconds_ago(2 * broker.dead_message_ttl)}
    broker.client.zadd("dramatiq:default.XQ", expired, xx=True)
    print_ids(message)


def purge():
    timed(broker.flush, "default")


def clean():
    """One maintenance run must expire the dead letters and recover a crashed worker's job."""
    crashed = RedisBroker(url=URL, maintenance_chance=0)
    message = crashed.enqueue(job.message(""))
    next(crashed.consume("default"))
    heartbeat = {crashed.broker_id: milliseconds_ago(2 * broker.heartbeat_timeout)}
    broker.client.zadd("dramatiq:__heartbeats__", heartbeat, xx=True)

    def maintenance():
        # By default one call in a thousand includes the maintenance. This fetch is that call.
        broker.maintenance_chance = MAINTENANCE_SCALE
        return next(broker.consume("default"))

    recovered = timed(maintenance)
    if recovered is None or recovered.message_id != message.message_id:
        sys.exit("the maintenance did not recover the job of a crashed worker")


def work():
    here = os.path.dirname(__file__)
    os.execv(sys.executable, [sys.executable, "-m", "dramatiq", __name__, "--path", here])
