"""The handle to a cluster."""

from typing import Any, Self, TypedDict, Unpack, cast

from ._base import AsyncClientBase, Failover, SyncClientBase
from ._conditional import NewRecord
from ._consumer import AsyncConsumer, Consumer, Start
from ._fetch import OnGap, find_last
from ._filter import filter_by_key
from ._records import Data, Record
from ._runtime import run
from ._transaction import AsyncNamedProducer, NamedProducer, Writes
from ._wait import Cancel
from .v1.access_connect import AccessServiceClient, AccessServiceClientSync
from .v1.admin_connect import AdminServiceClient, AdminServiceClientSync
from .v1.compaction_connect import CompactionServiceClient, CompactionServiceClientSync
from .v1.fetch_connect import FetchServiceClient, FetchServiceClientSync
from .v1.group_connect import GroupServiceClient, GroupServiceClientSync
from .v1.mirror_connect import MirrorServiceClient, MirrorServiceClientSync
from .v1.schema_connect import SchemaServiceClient, SchemaServiceClientSync
from .v1.transaction_connect import TransactionServiceClient, TransactionServiceClientSync

# The interceptor makes every call. Without this placeholder, a generated client would create an
# HTTP client with process-wide threads, which do not survive a fork.
_NO_HTTP = cast(Any, object())


class _HistoryOptions(TypedDict, total=False):
    """The arguments of `BaseConsumer` that `history` passes on."""

    start: Start
    cursor: str | None
    max_records: int
    max_bytes: int
    fail_on_gap: bool
    on_gap: OnGap
    decode: bool
    cancel: Cancel | None


class Client(SyncClientBase):
    """A handle to one cluster, to share between threads. `BaseClient` lists the arguments."""

    def _add_services(self, failover: Failover) -> None:
        self.admin = AdminServiceClientSync("", http_client=_NO_HTTP, interceptors=[failover])
        self.groups = GroupServiceClientSync("", http_client=_NO_HTTP, interceptors=[failover])
        self.access = AccessServiceClientSync("", http_client=_NO_HTTP, interceptors=[failover])
        self.compaction = CompactionServiceClientSync("", http_client=_NO_HTTP, interceptors=[failover])
        self.fetch = FetchServiceClientSync("", http_client=_NO_HTTP, interceptors=[failover])
        self.mirrors = MirrorServiceClientSync("", http_client=_NO_HTTP, interceptors=[failover])
        self.schemas = SchemaServiceClientSync("", http_client=_NO_HTTP, interceptors=[failover])
        self.transactions = TransactionServiceClientSync("", http_client=_NO_HTTP, interceptors=[failover])

    def get(
        self,
        topic: str,
        key: Data,
        *,
        fail_on_gap: bool = False,
        on_gap: OnGap = None,
        decode: bool = False,
        cancel: Cancel | None = None,
    ) -> Record | None:
        """Return the last record of a key, or None if the topic retains none.

        It reflects every write that was acknowledged before the call. An incomplete lookup raises.
        For a deleted key, it returns the tombstone, whose ID `produce_if` needs to create it again.
        The other arguments are as in `BaseConsumer`.
        """
        return run(find_last(self._connection, topic, key, fail_on_gap, on_gap, decode, cancel))

    def history(self, topic: str, key: Data, **options: Unpack[_HistoryOptions]) -> Consumer:
        """Return a consumer of a key's records, oldest first, with `exit_at_end`."""
        return Consumer(self, topic, filter=filter_by_key(key), exit_at_end=True, **options)

    def produce_if(
        self, topic: str, key: Data, *records: Data | NewRecord, last_id: str | None, cancel: Cancel | None = None
    ) -> list[str]:
        """Append records to a key if its last record is `last_id`, and return their IDs.

        With None, the key must have no record, not even a tombstone. The call stores all records or
        none, and does not wait for any producer.

        It raises `ConditionFailedError` if the condition is false. Temporary failures are retried
        without duplicates. The records may be stored despite an error with `outcome_unknown`.
        """
        return run(self._conditional.append(topic, key, records, last_id, cancel))

    def transact(self, writes: Writes, *, cancel: Cancel | None = None) -> None:
        """Store records in several topics: all of them or none. Return when they are readable.

        Calls may be concurrent, and do not wait for any producer. Temporary failures are retried
        without duplicates. The records may be stored despite an error with `outcome_unknown`.
        """
        run(self._transactor.write(writes, cancel))

    def open_producer(self, name: str, *, cancel: Cancel | None = None) -> NamedProducer:
        """Read the last sequence of a name, and return a producer that continues after it.

        The name needs the grant `transaction`, unless it starts with `~`.
        """
        return NamedProducer(self._transactor, run(self._transactor.read_stamp(name, cancel)))

    def close(self) -> None:
        """Close the connections. Close producers and group consumers first."""
        self._connection.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncClient(AsyncClientBase):
    """`Client` for asyncio. Use it, and what is built on it, in one event loop at a time."""

    def _add_services(self, failover: Failover) -> None:
        self.admin = AdminServiceClient("", http_client=_NO_HTTP, interceptors=[failover])
        self.groups = GroupServiceClient("", http_client=_NO_HTTP, interceptors=[failover])
        self.access = AccessServiceClient("", http_client=_NO_HTTP, interceptors=[failover])
        self.compaction = CompactionServiceClient("", http_client=_NO_HTTP, interceptors=[failover])
        self.fetch = FetchServiceClient("", http_client=_NO_HTTP, interceptors=[failover])
        self.mirrors = MirrorServiceClient("", http_client=_NO_HTTP, interceptors=[failover])
        self.schemas = SchemaServiceClient("", http_client=_NO_HTTP, interceptors=[failover])
        self.transactions = TransactionServiceClient("", http_client=_NO_HTTP, interceptors=[failover])

    async def get(
        self,
        topic: str,
        key: Data,
        *,
        fail_on_gap: bool = False,
        on_gap: OnGap = None,
        decode: bool = False,
        cancel: Cancel | None = None,
    ) -> Record | None:
        """`Client.get` for asyncio."""
        return await find_last(self._connection, topic, key, fail_on_gap, on_gap, decode, cancel)

    def history(self, topic: str, key: Data, **options: Unpack[_HistoryOptions]) -> AsyncConsumer:
        """`Client.history` for `async for`."""
        return AsyncConsumer(self, topic, filter=filter_by_key(key), exit_at_end=True, **options)

    async def produce_if(self, topic: str, key: Data, *records: Data | NewRecord, last_id: str | None) -> list[str]:
        """`Client.produce_if` for asyncio. If it is canceled, the outcome is unknown."""
        return await self._conditional.append(topic, key, records, last_id, None)

    async def transact(self, writes: Writes) -> None:
        """`Client.transact` for asyncio. If it is canceled, the outcome is unknown."""
        await self._transactor.write(writes, None)

    async def open_producer(self, name: str) -> AsyncNamedProducer:
        """`Client.open_producer` for asyncio."""
        return AsyncNamedProducer(self._transactor, await self._transactor.read_stamp(name, None))

    async def close(self) -> None:
        """Close the connections. Close producers and group consumers first."""
        self._connection.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
