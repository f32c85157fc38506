import itertools
import json
import socket
import threading
from fractions import Fraction
from pathlib import Path
from typing import Any

import pytest
from fake import RawResponse, Refusal, Serve
from protobuf.wkt import Empty

from malachi import Client, Code, Consumer, MalachiError, Reason
from malachi.v1.admin_pb import CreateTopicRequest, ListTopicsRequest
from malachi.v1.common_pb import ErrorDetail
from malachi.v1.fetch_pb import GetCursorRequest, GetCursorResponse

RULES = json.loads((Path(__file__).parents[2] / "testdata/retries.json").read_text())


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule["name"])
def test_errors_follow_the_shared_retry_table(serve: Serve, rule: dict[str, Any]) -> None:
    detail = ErrorDetail.from_json(json.dumps(rule["detail"])) if "detail" in rule else None
    broker = serve(lambda _: RawResponse(**rule["response"]) if "response" in rule else Refusal(rule["code"], detail))
    with Client(broker.url, retry_timeout=0.001) as client, pytest.raises(MalachiError) as raised:
        client.admin.create_topic(CreateTopicRequest())
    assert (raised.value.temporary, raised.value.outcome_unknown) == (rule["temporary"], rule["outcomeUnknown"])


@pytest.mark.parametrize("lost", [None, RawResponse(408, "text/plain", "timeout")])
def test_after_a_lost_response_a_read_is_retried_and_a_write_is_not(serve: Serve, lost: RawResponse | None) -> None:
    replies = itertools.cycle([lost, Empty()])
    broker = serve(lambda call: Empty() if call.method == "WhoAmI" else next(replies))
    with Client(broker.url) as client:
        client.admin.list_topics(ListTopicsRequest())
        with pytest.raises(MalachiError, match="outcome unknown"):
            client.admin.create_topic(CreateTopicRequest())
    assert [call.method for call in broker.calls] == ["ListTopics", "WhoAmI", "ListTopics", "CreateTopic"]


@pytest.mark.parametrize(("status", "temporary"), [(401, False), (404, True)])
def test_a_proxys_page_is_no_rejection(serve: Serve, status: int, *, temporary: bool) -> None:
    broker = serve(lambda _: RawResponse(status, "text/plain", "from a proxy"))
    with Client(broker.url, retry_timeout=0.001) as client, pytest.raises(MalachiError) as raised:
        client.admin.create_topic(CreateTopicRequest())
    assert (raised.value.temporary, raised.value.outcome_unknown) == (temporary, True)


def test_a_refused_connection_has_a_known_outcome() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # reserved, but not listening
        url = f"http://127.0.0.1:{closed.getsockname()[1]}"
        with Client(url, retry_timeout=0.001) as client, pytest.raises(MalachiError) as raised:
            client.admin.create_topic(CreateTopicRequest())
    assert (raised.value.code, raised.value.outcome_unknown) == (Code.UNAVAILABLE, False)


def test_a_credential_goes_only_to_addresses_of_the_same_cluster(serve: Serve) -> None:
    other, website, ours = (serve(lambda _: Empty()) for _ in range(3))
    other.cluster, website.cluster = "theirs", ""
    first = serve(lambda _: GetCursorResponse(servers=[other.url, website.url, ours.url]))
    with Client(first.url, credential="secret") as client:
        client.fetch.get_cursor(GetCursorRequest())
        first.handle = lambda _: None
        client.admin.list_topics(ListTopicsRequest())
    assert [call.authorization for call in other.calls + website.calls] == [None, None]
    assert [(call.authorization, call.cluster) for call in ours.calls] == [(None, None), ("Bearer secret", "ours")]


def test_a_credential_is_cached_until_it_expires(serve: Serve) -> None:
    expired = Refusal("unauthenticated", ErrorDetail(reason=Reason.TOKEN_EXPIRED))
    broker = serve(lambda call: expired if call.authorization == "Bearer 0" else Empty())
    tokens = map(str, itertools.count())
    with Client(broker.url, credential=lambda: next(tokens)) as client:
        client.admin.create_topic(CreateTopicRequest())
        client.admin.create_topic(CreateTopicRequest())
    assert [call.authorization for call in broker.calls] == ["Bearer 0", "Bearer 1", "Bearer 1"]


def test_a_call_is_repeated_only_with_a_rotated_key(serve: Serve) -> None:
    revoked = Refusal("unauthenticated", ErrorDetail(reason=Reason.UNAUTHENTICATED))
    broker = serve(lambda call: revoked if call.authorization == "Bearer old" else Empty())
    keys = iter(["old", "new"])
    with Client(broker.url, credential=lambda: next(keys)) as client:
        client.admin.create_topic(CreateTopicRequest())
    with Client(broker.url, credential=lambda: "old") as client, pytest.raises(MalachiError):
        client.admin.create_topic(CreateTopicRequest())
    assert [call.authorization for call in broker.calls] == ["Bearer old", "Bearer new", "Bearer old"]


def test_a_credential_function_that_fails_is_retried_once_it_has_worked(serve: Serve) -> None:
    expired = Refusal("unauthenticated", ErrorDetail(reason=Reason.TOKEN_EXPIRED))
    broker = serve(lambda call: expired if call.authorization == "Bearer old" else Empty())

    def call(*results: str | Exception) -> None:
        remaining = iter(results)

        def credential() -> str:
            if isinstance(result := next(remaining, "new"), Exception):
                raise result
            return result

        with Client(broker.url, credential=credential, request_timeout=600) as client:
            client.admin.create_topic(CreateTopicRequest())

    call("old", OSError("down"), "502 Bad Gateway")
    with pytest.raises(MalachiError, match=r"unauthenticated.*no such file"):
        call(OSError("no such file"))
    with pytest.raises(MalachiError, match="signed out"):
        call("old", MalachiError(Code.UNAUTHENTICATED, "signed out"))


def test_a_credential_function_that_hangs_times_out(serve: Serve) -> None:
    url, released = serve(lambda _: Empty()).url, threading.Event()
    client = Client(url, credential=lambda: str(released.wait(60)), request_timeout=0.001, retry_timeout=0.001)
    with client, pytest.raises(MalachiError, match="credential function took over") as raised:
        client.admin.create_topic(CreateTopicRequest())
    released.set()
    assert (raised.value.temporary, raised.value.outcome_unknown) == (True, False)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"servers": []}, "servers is empty"),
        ({"servers": "broker:4040"}, "servers has 'broker:4040'"),
        ({"servers": "http://a.test", "credential": "k"}, "would expose the credential"),
        ({"servers": "http://127.0.0.1.a.test", "credential": "k"}, "would expose the credential"),
        ({"servers": "https://a.test", "request_timeout": 0}, "request_timeout is 0"),
        ({"servers": "https://a.test", "request_timeout": "1"}, "request_timeout is of type str"),
        ({"servers": "https://a.test", "credential": b"k"}, "credential is of type bytes"),
        ({"servers": "https://a.test", "ca_file": __file__}, "is not a readable file of PEM certificates"),
        ({"servers": None}, "servers is of type NoneType"),
    ],
)
def test_bad_options_are_refused(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(MalachiError, match=message):
        Client(**arguments)


def test_bad_requests_are_not_retried(serve: Serve) -> None:
    with Client(serve(lambda _: Empty()).url) as client:
        with pytest.raises(MalachiError, match="INVALID_ARGUMENT"):
            client.admin.create_topic(CreateTopicRequest(initial_ranges=1 << 40))
        with pytest.raises(MalachiError, match="start is 'newest'"):
            Consumer(client, "t", start="newest")  # type: ignore[arg-type]


def test_servers_may_be_a_set_and_a_number_of_any_real_type(serve: Serve) -> None:
    broker = serve(lambda _: Empty())
    arguments: dict[str, Any] = {"servers": {broker.url}, "request_timeout": Fraction(60)}
    with Client(**arguments) as client:
        client.admin.list_topics(ListTopicsRequest())
    assert len(broker.calls) == 1


def test_missing_ca_file_is_named() -> None:
    with pytest.raises(FileNotFoundError, match="missing"):
        Client("https://a.test", ca_file="missing.pem")
