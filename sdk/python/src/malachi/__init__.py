"""Client for Malachi, a replicated log service. Request and response types are in `malachi.v1`."""

from connectrpc.code import Code

from ._client import AsyncClient, Client
from ._conditional import NewRecord
from ._consumer import AsyncConsumer, Consumer, Page, Start
from ._credential import Credential
from ._errors import ConditionFailedError, MalachiError
from ._filter import Filter
from ._group import AsyncGroupConsumer, GroupConsumer
from ._producer import AsyncProducer, Producer
from ._records import NULL, Record
from ._transaction import AsyncNamedProducer, NamedProducer, Output
from .v1.common_pb import Gap, Reason
from .v1.fetch_pb import SchemaUse

__all__ = [
    "NULL",
    "AsyncClient",
    "AsyncConsumer",
    "AsyncGroupConsumer",
    "AsyncNamedProducer",
    "AsyncProducer",
    "Client",
    "Code",
    "ConditionFailedError",
    "Consumer",
    "Credential",
    "Filter",
    "Gap",
    "GroupConsumer",
    "MalachiError",
    "NamedProducer",
    "NewRecord",
    "Output",
    "Page",
    "Producer",
    "Reason",
    "Record",
    "SchemaUse",
    "Start",
]
