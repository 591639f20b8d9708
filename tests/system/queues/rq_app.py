"""The RQ application. `processes.py` describes its verbs."""

import datetime
import os
import time

import redis
import rq
import rq.registry

from python_app import PORT, record, timed

client = redis.Redis("127.0.0.1", PORT)
queue = rq.Queue(connection=client)


def job(argument):
    record(rq.get_current_job().id, len(argument))


def failing_job():
    raise ValueError("this job always fails")


def run(worker_class, **options):
    worker = worker_class([queue], connection=client)
    # This last step of a shutdown can wait for a minute for a thread of redis-py, with any server.
    worker.unsubscribe = lambda: None
    worker.work(**options)


def add(*sizes):
    for size in sizes:
        # RQ compresses arguments, so only random bytes keep their size.
        print(queue.enqueue(job, os.urandom(size)).id)


def add_delayed():
    print(queue.enqueue_in(datetime.timedelta(seconds=1), job, b"").id)


def add_failed(_jobs):
    """One second stands in for the default year. The job's keys expire, but its registry entry
    stays.
    """
    failed = queue.enqueue(failing_job, failure_ttl=1)
    run(rq.SimpleWorker, burst=True, logging_level="CRITICAL")
    time.sleep(2)
    print(failed.id)


def purge():
    timed(queue.empty)


def clean():
    timed(rq.registry.clean_registries, queue)


def work():
    run(rq.Worker, with_scheduler=True)
