"""Compression of requests."""

import zlib

from ._runtime import Runtime

_MIN_BYTES = 1024
_SAMPLE_BYTES = 16 << 10
_MAX_SKIPPED = 16


class Compressor:
    """Compresses bodies with gzip, which every broker accepts, while that makes them smaller."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._failures = 0
        self._skip = 0

    async def compress(self, body: bytes) -> bytes | None:
        """Return None if the body should be sent as it is."""
        if len(body) < _MIN_BYTES:
            return None
        if self._skip > 0:
            self._skip -= 1
            return None
        compressed = _shrink(body[:_SAMPLE_BYTES])
        if compressed and len(body) > _SAMPLE_BYTES:
            compressed = await self._runtime.compute(lambda: _shrink(body))
        self._skip = self._failures = 0 if compressed else min(2 * self._failures + 1, _MAX_SKIPPED)
        return compressed


def _shrink(data: bytes) -> bytes | None:
    compressed = zlib.compress(data, 1, wbits=31)
    return compressed if len(compressed) < 0.9 * len(data) else None
