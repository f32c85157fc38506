import os
import subprocess
import sys
from pathlib import Path

from fake import FakeBroker, Serve
from test_producer import acknowledge, sent, with_routes

from malachi.v1.produce_pb import ProduceRequest


def run(broker: FakeBroker, program: str) -> str:
    """Run a program that has a `producer`, and return its log."""
    prelude = f"import malachi; producer = malachi.Producer(malachi.Client({broker.url!r}), 't', lanes=1)\n"
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[1] / "src")}
    command = [sys.executable, "-W", "ignore", "-c", prelude + program]
    return subprocess.run(command, env=environment, timeout=120, check=True, capture_output=True, text=True).stderr


def test_a_child_sends_only_its_own_records_and_both_flush_at_exit(serve: Serve) -> None:
    broker = serve(with_routes(acknowledge))
    program = """
import multiprocessing
producer.send("before")
with producer._changed.lock:  # the child inherits a held lock and a buffered record
    producer.enqueue("buffered")
    child = multiprocessing.get_context("fork").Process(target=producer.enqueue, args=("child",))
    child.start()
    child.join()
producer.enqueue("last")
"""
    assert run(broker, program) == ""
    assert [value for request in sent(broker) for value in request] == [b"before", b"child", b"buffered", b"last"]
    ids = [ProduceRequest.from_binary(call.body).producer for call in broker.calls if call.method == "Produce"]
    assert ids[0] == ids[2] != ids[1]


def test_records_that_cannot_be_flushed_at_exit_are_reported(serve: Serve) -> None:
    log = run(serve(lambda _: None), "producer._connection.request_timeout = 0.05; producer.enqueue('a')")
    assert "unacknowledged records for topic t" in log


def test_an_exit_hook_can_send_although_no_thread_starts(serve: Serve) -> None:
    broker = serve(with_routes(acknowledge))
    program = """
import atexit, threading
def refuse(_):  # as Python 3.12 does at exit
    raise RuntimeError("can't create new thread at interpreter shutdown")
threading.Thread.start = refuse
atexit.register(producer.send, "last")
"""
    assert run(broker, program) == ""
    assert sent(broker) == [[b"last"]]
