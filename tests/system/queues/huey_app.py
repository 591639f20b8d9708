"""The Huey application. `processes.py` describes its verbs."""

import logging
import sys
import time

from huey import RedisHuey

from python_app import URL, record, timed

huey = RedisHuey("jobs", url=URL)


@huey.task(context=True)
def job(argument, task):
    record(task.id, len(argument))


@huey.task()
def failing_job():
    raise ValueError("this job always fails")


def add(*sizes):
    for size in sizes:
        print(job("x" * size).id)


def add_delayed():
    task = job.s("", delay=1)
    huey.add_schedule(task)
    print(task.id)


def add_failed(_jobs):
    """Huey keeps the error of a failed job among its results, until that is read or flushed."""
    print(failing_job().id)
    huey.execute(huey.dequeue())


def purge():
    timed(huey.flush)


def clean():
    timed(huey.storage.flush_results)


def schedule(jobs, seconds):
    """Runs one scheduler iteration, but stops enqueuing after `seconds` unless that is 0."""
    tasks = timed(huey.read_schedule)
    distinct = len({task.id for task in tasks})
    if not len(tasks) == distinct == jobs:
        sys.exit(f"read_schedule() returned {len(tasks)} jobs, {distinct} distinct, of {jobs}")

    start, enqueued = time.monotonic(), 0
    while enqueued < jobs and not 0 < seconds < time.monotonic() - start:
        huey.enqueue(tasks[enqueued])
        enqueued += 1
    if huey.pending_count() != enqueued:
        sys.exit(f"{huey.pending_count()} jobs are waiting after {enqueued} were enqueued")
    print(f"returned all {jobs:,}, of which {enqueued:,} were enqueued")


def work():
    logging.basicConfig()
    huey.create_consumer().run()
