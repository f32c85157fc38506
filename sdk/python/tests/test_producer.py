import contextlib
import functools
import itertools
import json
import logging
import os
import sys
import threading
from collections.abc import Iterator
from types import FrameType
from typing import Any

import pytest
from fake import Call, FakeBroker, Handler, Refusal, Serve

from malachi import Client, MalachiError, Producer, Reason, _connection
from malachi.v1.access_pb import WhoAmIResponse
from malachi.v1.common_pb import ErrorDetail
from malachi.v1.produce_pb import (
    GetRoutesResponse,
    ProduceError,
    ProducePart,
    ProduceRequest,
    ProduceResponse,
    ProduceResult,
)


def with_routes(produce: Handler) -> Handler:
    routes = GetRoutesResponse(level=23)
    return lambda call: (
        produce(call) if call.method == "Produce" else routes if call.method == "GetRoutes" else WhoAmIResponse()
    )


def acknowledge(call: Call) -> ProduceResponse:
    return ProduceResponse(results=[ProduceResult(record_count=len(ProduceRequest.from_binary(call.body).records))])


def sent(broker: FakeBroker) -> list[list[object]]:
    requests = [ProduceRequest.from_binary(call.body) for call in broker.calls if call.method == "Produce"]
    return [[r.value.form.value for r in request.records if r.value and r.value.form] for request in requests]


def produce_together(broker: FakeBroker, values: str) -> list[Reason | None]:
    """Send one request with a record for each letter, and return the reasons of their failures."""
    results: dict[str, MalachiError | None] = {}
    with Client(broker.url) as client, Producer(client, "t") as producer, producer._changed.lock:  # holds back the lane
        for value in values:
            producer.enqueue(value, on_result=functools.partial(results.__setitem__, value))
    return [error.reason if (error := results[value]) else None for value in values]


def test_invalid_records_fail_no_others(serve: Serve) -> None:
    reason = Reason.INVALID_RECORD
    first = [Refusal("invalid_argument", ErrorDetail(reason=reason, metadata={"invalid_records": "1-1,3-9"}))]
    broker = serve(with_routes(lambda call: first.pop() if first else acknowledge(call)))
    assert produce_together(broker, "abcde") == [None, reason, None, reason, reason]
    assert sent(broker)[1:] == [[b"a", b"c"]]


def test_parts_say_which_records_of_a_failed_request_are_stored(serve: Serve) -> None:
    error = ProduceError(code="not_found", detail=ErrorDetail(reason=Reason.TOPIC_NOT_FOUND))
    parts = [ProducePart(record_indexes=[1]), ProducePart(record_indexes=[0], error=error)]
    response = ProduceResponse(results=[ProduceResult(record_count=2, error=error, parts=parts)])
    assert produce_together(serve(with_routes(lambda _: response)), "ab") == [Reason.TOPIC_NOT_FOUND, None]


def test_flush_reports_a_failure_that_had_no_callback(serve: Serve) -> None:
    with Client(serve(with_routes(lambda _: ProduceResponse())).url) as client:
        with Producer(client, "t") as producer:
            producer.enqueue("a")
            with pytest.raises(MalachiError, match="does not cover every record; outcome unknown"):
                producer.flush()
            assert producer.clear_failure()
        with pytest.raises(MalachiError, match="closed"):
            producer.send("b")


def test_a_full_buffer_makes_callers_wait_until_they_cancel(serve: Serve) -> None:
    gate = threading.Event()

    class CancelsWhenWaiting(threading.Event):
        checks = 0

        def is_set(self) -> bool:
            self.checks += 1
            return self.checks > 1

    broker = serve(with_routes(lambda call: acknowledge(call) if gate.wait() else None))
    with Client(broker.url) as client, Producer(client, "t", max_buffered_bytes=1) as producer:
        producer.enqueue("a")
        try:
            with pytest.raises(MalachiError, match=r"canceled$"):
                producer.enqueue("b", cancel=CancelsWhenWaiting())
        finally:
            gate.set()
        producer.enqueue("c")
    assert sent(broker) == [[b"a"], [b"c"]]


def test_records_are_checked_against_the_limits(serve: Serve) -> None:
    with Client(serve(with_routes(acknowledge)).url) as client, Producer(client, "t") as producer:
        with pytest.raises(MalachiError, match="size is 1048577: the limit is 1048576"):
            producer.send(bytes(1 << 20), key="k")
        with pytest.raises(MalachiError, match="value is of type dict"):
            producer.send({})  # type: ignore[arg-type]


def test_large_record_is_sent_once_its_topic_allows_it(serve: Serve) -> None:
    routes = GetRoutesResponse(level=23)
    broker = serve(lambda call: routes if call.method == "GetRoutes" else with_routes(acknowledge)(call))
    headers = [(str(i), b"") for i in range(65)]
    with Client(broker.url) as client, Producer(client, "t", compress=False) as producer:
        with pytest.raises(MalachiError, match=r"header count is 65: the limit is 64: raise .* record_max_bytes"):
            producer.enqueue("a", headers=headers)
        routes.record_max_bytes = 2 << 20
        producer.send("b", headers=headers)
        with pytest.raises(MalachiError, match="the limit is 2097152"):
            producer.enqueue(bytes(2 << 20), key="k")
    assert sent(broker) == [[b"b"]]


@pytest.fixture
def overdue() -> Iterator[threading.Event]:
    """Turn an endless wait into a failure."""
    event = threading.Event()
    timer = threading.Timer(60, event.set)
    timer.start()
    yield event
    timer.cancel()


def enqueue_interrupted(producer: Producer, at_call: int) -> bool:
    """Raise KeyboardInterrupt at one of the SDK's function calls. Return whether there was one."""
    calls = itertools.count()

    def interrupt(frame: FrameType, *_: object) -> None:
        if frame.f_globals["__name__"].startswith("malachi._") and next(calls) == at_call:
            raise KeyboardInterrupt

    previous = sys.gettrace()
    sys.settrace(interrupt)
    with contextlib.suppress(KeyboardInterrupt):
        producer.enqueue("a")
    sys.settrace(previous)
    return next(calls) > at_call


def test_flush_returns_after_an_interrupt_anywhere_in_enqueue(serve: Serve, overdue: threading.Event) -> None:
    broker = serve(with_routes(acknowledge))
    with Client(broker.url) as client:
        producer, at_call = Producer(client, "t", max_buffered_bytes=1), 0
        while enqueue_interrupted(producer, at_call):
            producer.flush(cancel=overdue)
            at_call += 1
        producer.close(cancel=overdue)
    assert at_call > 5
    assert sent(broker)[-1] == [b"a"]


def test_an_interrupt_while_a_worker_starts_leaves_one_worker(
    serve: Serve, overdue: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    arrived, gate, start = threading.Event(), threading.Event(), threading.Thread.start
    workers: list[threading.Thread] = []

    def hold(call: Call) -> ProduceResponse:
        if not arrived.is_set():
            arrived.set()
            gate.wait(60)
        return acknowledge(call)

    def interrupt_first(thread: threading.Thread) -> None:
        start(thread)
        if thread.name == "malachi-producer":
            workers.append(thread)
            if len(workers) == 1:
                raise KeyboardInterrupt

    monkeypatch.setattr(threading.Thread, "start", interrupt_first)
    broker = serve(with_routes(hold))
    with Client(broker.url, request_timeout=600) as client:
        producer = Producer(client, "t")
        with pytest.raises(KeyboardInterrupt):
            producer.enqueue("a")
        arrived.wait(60)
        producer.enqueue("b")
        workers[1].join(60)
        gate.set()
        producer.close(cancel=overdue)
    assert sent(broker) == [[b"a"], [b"b"]]


def test_a_lane_survives_an_exit_in_on_result(serve: Serve, overdue: threading.Event) -> None:
    with Client(serve(with_routes(acknowledge)).url) as client:
        producer = Producer(client, "t")
        producer.enqueue("a", on_result=lambda _: sys.exit())
        producer.close(cancel=overdue)


def test_a_failed_flush_does_not_replace_an_interrupt(serve: Serve, caplog: pytest.LogCaptureFixture) -> None:
    def run(client: Client) -> None:
        with Producer(client, "t") as producer:
            producer.enqueue("a")
            raise KeyboardInterrupt

    with Client(serve(with_routes(lambda _: ProduceResponse())).url) as client, pytest.raises(KeyboardInterrupt):
        run(client)
    assert "could not write all records to topic t" in caplog.text


def test_every_flush_fails_until_the_failure_is_cleared(serve: Serve, caplog: pytest.LogCaptureFixture) -> None:
    broker = serve(with_routes(lambda _: Refusal("not_found")))
    with Client(broker.url) as client, Producer(client, "t") as producer:
        with pytest.raises(MalachiError):
            producer.send("observed")
        producer.flush()
        for _ in range(3):
            producer.enqueue("lost")
            with pytest.raises(MalachiError, match="not_found"):
                producer.flush()
        broker.handle = with_routes(acknowledge)
        producer.send("later")
        with pytest.raises(MalachiError, match="not_found"):
            producer.flush()
        assert producer.clear_failure()
        assert producer.clear_failure() is None
    assert [message.split(" to ")[0] for message in caplog.messages] == [f"could not write {n} records" for n in (1, 2)]


def test_a_long_retry_is_logged_once(
    serve: Serve, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_connection, "_QUIET_RETRY_SECONDS", 0)
    refusals = [Refusal("unavailable")] * 2
    broker = serve(with_routes(lambda call: refusals.pop() if refusals else acknowledge(call)))
    with Client(broker.url) as client, Producer(client, "t") as producer:
        producer.send("a")
    assert [(r.levelno, r.message[:33]) for r in caplog.records] == [
        (logging.WARNING, "still retrying a write to topic t")
    ]


def test_requests_are_compressed_only_if_they_shrink(serve: Serve) -> None:
    broker = serve(with_routes(acknowledge))
    events = "".join(json.dumps({"user": n, "action": "view", "page": f"/items/{n}"}) for n in range(1000))
    with Client(broker.url) as client:
        for value, compress in (events.encode(), True), (events.encode(), False), (os.urandom(50_000), True):
            with Producer(client, "t", compress=compress) as producer:
                producer.send(value)
            assert sent(broker)[-1] == [value]
    ratios = [call.wire_bytes / len(call.body) for call in broker.calls if call.method == "Produce"]
    assert ratios[0] < 0.5
    assert ratios[1:] == [1, 1]


def test_an_idle_producer_has_no_thread(serve: Serve) -> None:
    with Client(serve(with_routes(acknowledge)).url) as client:
        producer = Producer(client, "t")
        producer.send("a")
        for thread in threading.enumerate():
            if thread.name == "malachi-producer":
                thread.join(60)
                assert not thread.is_alive()
        producer.send("b")


@pytest.mark.parametrize(
    "arguments",
    [{"time": 1.5}, {"headers": 1}, {"headers": "ab"}, {"key": 1}, {"key": "\ud800"}, {"on_result": 1}, {"cancel": 1}],
    ids=ascii,
)
def test_wrong_types_are_refused(serve: Serve, arguments: dict[str, Any]) -> None:
    with Client(serve(acknowledge).url) as client, pytest.raises(MalachiError, match="INVALID_ARGUMENT"):
        Producer(client, "t").enqueue("a", **arguments)
