"""Celery and RQ, connected through `SENTINEL`, before and after the leader is killed for good.

Usage: queues.py HOST:PORT [HOST:PORT ...]. Prints "half" when the first jobs wait, and "ok" at the
end. Exits with code 77 if a module is missing.
"""

import sys
import time

try:
    import celery
    import redis
    import rq
    from celery.contrib.testing.worker import start_worker
except ImportError:
    sys.exit(77)

JOBS = range(-20, 0)
ADDRESSES = [(address.rsplit(":", 1)[0], int(address.rsplit(":", 1)[1])) for address in sys.argv[1:]]
sentinel = redis.Sentinel(ADDRESSES, socket_timeout=5)

url = ";".join(f"sentinel://{host}:{port}" for host, port in ADDRESSES)
app = celery.Celery(broker=url, backend=url)
app.conf.broker_transport_options = {"master_name": "mymaster"}
app.conf.result_backend_transport_options = {"master_name": "mymaster"}


@app.task(name="absolute")
def absolute(number):
    return abs(number)


class Worker(rq.SimpleWorker):
    def subscribe(self):
        """The thread for commands to a worker sometimes needs a minute to stop."""


def until_moved(old):
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        try:
            if sentinel.discover_master("mymaster") != old:
                return
        except redis.ConnectionError:
            pass
        time.sleep(0.05)
    raise TimeoutError("the Sentinels name no new leader")


queue = rq.Queue(connection=sentinel.master_for("mymaster"))
jobs = [queue.enqueue(abs, number) for number in JOBS]
# The producer has no result backend. After a lost connection, the backend reads the results before
# it resubscribes, and misses any that is stored in between (docs/server/queues.md).
producer = celery.Celery(broker=url, set_as_current=False)
producer.conf.broker_transport_options = app.conf.broker_transport_options
tasks = [producer.send_task("absolute", (number,)).id for number in JOBS]

leader = sentinel.discover_master("mymaster")
print("half", flush=True)
until_moved(leader)

expected = [abs(number) for number in JOBS]
Worker([queue], connection=queue.connection).work(burst=True, logging_level="ERROR")
assert [job.return_value(refresh=True) for job in jobs] == expected
with start_worker(app, perform_ping_check=False, shutdown_timeout=60):
    assert [app.AsyncResult(task).get(timeout=60) for task in tasks] == expected
print("ok")
