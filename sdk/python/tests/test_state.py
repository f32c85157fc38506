import os
import time

import pytest
from fake import Call, Refusal, Serve, with_level

from malachi import Client, ConditionFailedError, MalachiError, NewRecord, Producer, Reason
from malachi.v1.common_pb import ErrorDetail
from malachi.v1.conditional_pb import ProduceIfRequest, ProduceIfResponse
from malachi.v1.produce_pb import GetRoutesResponse


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_producer_is_reused_but_not_by_a_child_process(serve: Serve) -> None:
    broker = serve(with_level(lambda _: ProduceIfResponse(ids=["a"])))
    with Client(broker.url, discovery=False) as client:
        client.produce_if("t", "k", "v", last_id=None)
        if (pid := os.fork()) == 0:
            try:
                client.produce_if("t", "k", "v", last_id="a")
            finally:
                os._exit(0)
        os.waitpid(pid, 0)
        client.produce_if("t", "k", "v", last_id="a")
    first, child, second = (ProduceIfRequest.from_binary(c.body) for c in broker.calls if c.method == "ProduceIf")
    assert first.producer == second.producer != child.producer
    assert first.sequence < second.sequence


@pytest.mark.parametrize("late", [False, True])
def test_only_a_timely_refusal_settles_an_unknown_outcome(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, late: bool
) -> None:
    refusal = Refusal("failed_precondition", ErrorDetail(reason=Reason.CONDITION_FAILED))
    replies, later = iter([Refusal("aborted"), refusal]), time.time() + 3600 * late

    def handle(_: Call) -> Refusal:
        monkeypatch.setattr(time, "time", lambda: later)
        return next(replies)

    with Client(serve(with_level(handle)).url, discovery=False) as client, pytest.raises(MalachiError) as caught:
        client.produce_if("t", "k", "v", last_id="a")
    assert (isinstance(caught.value, ConditionFailedError), caught.value.outcome_unknown) == (not late, late)


def test_a_tombstone_cannot_have_a_value(serve: Serve) -> None:
    with (
        Client(serve(lambda _: None).url) as client,
        Producer(client, "t") as producer,
        pytest.raises(MalachiError, match="cannot have a value"),
    ):
        producer.send("v", key="k", tombstone=True)


def test_only_a_tombstone_may_omit_the_value(serve: Serve) -> None:
    broker = serve(lambda _: GetRoutesResponse(level=23))
    with Client(broker.url) as client, Producer(client, "t") as producer:
        with pytest.raises(TypeError, match="tombstone=True"):
            producer.send(key="k")
        with pytest.raises(TypeError, match="tombstone=True"):
            producer.enqueue(key="k")
    with pytest.raises(TypeError, match="tombstone=True"):
        NewRecord()
    assert NewRecord(tombstone=True).value == NewRecord(b"").value
