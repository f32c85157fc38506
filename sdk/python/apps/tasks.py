"""Runs a Celery worker. One task writes, and a soft time limit interrupts another in a consumer."""

import tempfile

import shared
from celery import Celery, exceptions

from malachi import Consumer

queue = tempfile.mkdtemp(dir=".")
app = Celery("tasks", broker="filesystem://")
app.conf.broker_transport_options = dict.fromkeys(("data_folder_in", "data_folder_out", "control_folder"), queue)


@app.task
def write() -> None:
    shared.write()
    wait.delay()


@app.task(soft_time_limit=2)
def wait() -> None:
    try:
        list(Consumer(shared.client, shared.TOPIC))
    except exceptions.SoftTimeLimitExceeded:
        shared.producer.send("interrupted")


write.delay()
app.worker_main(["worker", "--pool=prefork", "--concurrency=1", "--without-mingle", "--without-gossip"])
