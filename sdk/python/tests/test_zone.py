import pytest
from fake import Call, Refusal, Serve
from protobuf.wkt import Empty

from malachi import Client, Producer, Reason
from malachi.v1.admin_pb import ListTopicsRequest
from malachi.v1.common_pb import ErrorDetail
from malachi.v1.produce_pb import GetRoutesResponse, ProduceError, ProduceRequest, ProduceResponse, ProduceResult


@pytest.mark.parametrize(("discovery", "calls"), [(True, ["WhoAmI", "ListTopics", "ListTopics"]), (False, [])])
def test_a_client_uses_its_zone_until_that_fails(serve: Serve, *, discovery: bool, calls: list[str]) -> None:
    replies = iter([Empty(), Empty()])
    far, near = serve(lambda _: Empty()), serve(lambda _: next(replies, Refusal("unavailable")))
    far.zone_servers["b"] = near.url
    with Client(far.url, zone="b", discovery=discovery) as client:
        for _ in range(5):
            client.admin.list_topics(ListTopicsRequest())
    assert [call.method for call in near.calls] == calls


def test_a_new_batch_takes_the_suggested_sequence_and_a_resend_keeps_its_own(serve: Serve) -> None:
    sequences: list[int] = []
    errors = iter([None, ProduceError(code="unavailable", detail=ErrorDetail(reason=Reason.RANGE_BLOCKED))])

    def handle(call: Call) -> GetRoutesResponse | ProduceResponse:
        if call.method != "Produce":
            return GetRoutesResponse(level=23)
        sequences.append(ProduceRequest.from_binary(call.body).sequence)
        result = ProduceResult(record_count=1, next_sequence=sequences[-1] + 3, error=next(errors, None))
        return ProduceResponse(results=[result])

    with Client(serve(handle).url, zone="b") as client, Producer(client, "t") as producer:
        for value in "abc":
            producer.send(value)
    assert sequences == [1, 4, 4, 7]
