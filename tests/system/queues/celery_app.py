"""The Celery application, with Redis as its broker. `processes.py` describes its verbs."""

import json
import os
import signal
import subprocess
import sys
import time

import celery
import redis

from python_app import URL, record, timed

# Celery takes no options in its URL.
app = celery.Celery("jobs", broker=URL.partition("?")[0])
client = redis.Redis.from_url(URL)


@app.task(bind=True)
def job(self, argument):
    record(self.request.id, len(argument))


def send(argument, **options):
    """Prints both IDs of the job, and returns the one that the transport uses."""
    task_id = job.apply_async([argument], **options).id
    tag = json.loads(client.lindex("celery", 0))["properties"]["delivery_tag"]
    print(task_id, tag, flush=True)
    return tag


def add(*sizes):
    for size in sizes:
        send("x" * size)


def add_delayed():
    send("", countdown=1)


def add_failed(_jobs):
    """The broker keeps no failed jobs, only those that a crashed worker has not acknowledged."""
    tag = send("")
    channel = app.connection().default_channel
    channel.basic_get("celery")
    client.zadd("unacked_index", {tag: time.time() - 2 * channel.visibility_timeout}, xx=True)
    # An orderly exit would restore the message.
    os._exit(0)


def purge():
    timed(app.control.purge)


def catch_interrupts():
    """Returns a list that is empty until SIGINT arrives."""
    interrupts = []
    signal.signal(signal.SIGINT, lambda *_: interrupts.append(True))
    return interrupts


def restore():
    """Makes the call that a worker's timer would. A real worker could not be stopped during it."""
    channel = app.connection().default_channel
    restore_by_tag, interrupts = channel.qos.restore_by_tag, catch_interrupts()

    def restore_and_record(tag, *arguments, **options):
        if interrupts:
            sys.exit(0)
        restore_by_tag(tag, *arguments, **options)
        record(tag.decode(), 0)

    channel.qos.restore_by_tag = restore_and_record
    channel.qos.restore_visible(num=channel.unacked_restore_limit)
    while not interrupts:
        time.sleep(0.1)


def work():
    """Stops fetching before the shutdown, which would restore some of the jobs that have run."""
    interrupts = catch_interrupts()
    worker = subprocess.Popen([sys.executable, "-m", "celery", "--app", __name__, "worker"],
                              cwd=os.path.dirname(__file__))
    while not interrupts:
        if worker.poll() is not None:
            sys.exit("the worker exited unexpectedly")
        time.sleep(0.1)

    app.control.cancel_consumer("celery", reply=True, limit=1, timeout=30)
    while client.hlen("unacked"):
        time.sleep(0.1)
    worker.terminate()
    worker.wait()
