"""Enqueues jobs and runs them in a Celery worker with default settings. See ../outages.py."""

import os
import time

import celery

app = celery.Celery(broker=os.environ["URL"])


@app.task(name="work")
def work(number):
    # Work slowly until the other applications have started too.
    time.sleep(0.1 if os.path.exists(os.environ["DONE"] + ".go") else 0.5)
    with open(os.environ["DONE"], "a") as done:
        print(number, file=done)


for number in range(int(os.environ["JOBS"])):
    work.delay(number)
app.worker_main(["worker", "--concurrency", "2"])
