import threading
from collections.abc import Iterator

import pytest
from fake import FakeBroker, Handler, Serve


@pytest.fixture
def serve() -> Iterator[Serve]:
    """Start fake brokers on loopback until the test ends."""
    brokers: list[FakeBroker] = []

    def start(handle: Handler) -> FakeBroker:
        brokers.append(FakeBroker(handle))
        threading.Thread(target=brokers[-1].serve_forever, args=(0.01,)).start()
        return brokers[-1]

    yield start
    for broker in brokers:
        broker.stop()
