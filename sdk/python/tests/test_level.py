from collections.abc import Callable

import pytest
from fake import FakeBroker, RawResponse, Refusal, Serve

from malachi import Client, Consumer, Filter, GroupConsumer, MalachiError, NewRecord, Producer
from malachi.v1.common_pb import ErrorDetail, Reason
from malachi.v1.fetch_pb import ReadLastResponse
from malachi.v1.produce_pb import GetRoutesResponse


def serve_routes(serve: Serve, routes: GetRoutesResponse | Refusal | RawResponse) -> FakeBroker:
    """Every other call gets an empty message."""
    return serve(lambda call: routes if call.method == "GetRoutes" else ReadLastResponse())


def list_methods(broker: FakeBroker) -> list[str]:
    return [call.method for call in broker.calls if call.method != "WhoAmI"]


@pytest.mark.parametrize("level", [0, 22])
def test_an_old_cluster_gets_no_request_until_it_is_upgraded(serve: Serve, level: int) -> None:
    routes = GetRoutesResponse(level=level)
    broker = serve_routes(serve, routes)
    tombstone = NewRecord(key="k", tombstone=True)
    with Client(broker.url) as client, Producer(client, "t") as producer:
        uses: list[Callable[[], object]] = [
            lambda: producer.send(key="k", tombstone=True),
            lambda: client.produce_if("t", "k", "v", last_id=None),
            lambda: client.transact({"t": [tombstone]}),
            lambda: client.get("t", "k"),
            lambda: list(Consumer(client, "t", filter=Filter(key="k"))),
            lambda: list(GroupConsumer(client, "t", "g")),
        ]
        for use in uses:
            with pytest.raises(MalachiError, match="too old") as refusal:
                use()
            assert not refusal.value.outcome_unknown
        assert set(list_methods(broker)) == {"GetRoutes"}
        routes.level = 23
        broker.calls.clear()
        client.get("t", "k")
        client.get("t", "k")
    assert list_methods(broker) == ["GetRoutes", "ReadLast", "ReadLast"]


@pytest.mark.parametrize(
    ("refusal", "checks"),
    [
        (Refusal("permission_denied", ErrorDetail(reason=Reason.PERMISSION_DENIED)), 2),
        (RawResponse(404, "text/html", "from a proxy"), 1),
    ],
)
def test_an_unknown_level_is_not_taken_for_an_old_one(
    serve: Serve, refusal: Refusal | RawResponse, checks: int
) -> None:
    broker = serve_routes(serve, refusal)
    with Client(broker.url) as client:
        assert [client.get("t", "k"), client.get("t", "k")] == [None, None]
    assert list_methods(broker).count("GetRoutes") == checks
