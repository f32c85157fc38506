"""An application for gunicorn's synchronous workers."""

from collections.abc import Callable

import shared


def app(_environ: object, start_response: Callable[..., object]) -> list[bytes]:
    shared.write()
    start_response("204 No Content", [])
    return []
