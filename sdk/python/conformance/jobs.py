"""What the two adapters share: the messages of e2e/conformance/protocol."""

import json
import urllib.request
from base64 import b64decode, b64encode
from datetime import UTC, datetime
from typing import Any

from malachi import NULL, Code, ConditionFailedError, Filter, MalachiError, NewRecord, Record

Message = dict[str, Any]


def ask(url: str, kind: str, **fields: object) -> Message:
    with urllib.request.urlopen(url, json.dumps({"type": kind, **fields}).encode()) as response:
        return dict(json.load(response))


def consumer_options(job: Message) -> Message:
    return {
        "start": "latest" if job["latest"] else "earliest",
        "cursor": job["cursor"],
        "max_records": job["maxRecords"],
        "exit_at_end": job["exitAtEnd"],
        "fail_on_gap": True,
        "decode": job["decode"],
        "filter": decode_filter(job["filter"]) if "filter" in job else None,
    }


def decode_filter(fields: Message) -> Filter:
    def data(text: str | None) -> bytes | None:
        return None if text is None else b64decode(text)

    def time(ms: int) -> datetime | None:
        return datetime.fromtimestamp(ms / 1000, UTC) if ms else None

    return Filter(
        key=data(fields["key"]),
        key_prefix=data(fields["keyPrefix"]),
        headers=[(header["key"], data(header["value"])) for header in fields.get("headers", [])],
        contains=data(fields["contains"]),
        time_from=time(fields["fromMs"]),
        time_until=time(fields["untilMs"]),
    )


def member_options(job: Message) -> Message:
    return {
        "session": job["sessionMs"] / 1000,
        "max_records": job["maxRecords"],
        "exit_at_end": job["exitAtEnd"],
        "decode": job["decode"],
        "name": job.get("name"),
        "commit": "manual" if job.get("manual") else "auto",
    }


def batch_options(job: Message) -> Message:
    return {"max_records": job["batchRecords"], "max_wait": job["batchWaitMs"] / 1000}


def handler_options(job: Message) -> Message:
    return {
        "max_attempts": job["maxAttempts"],
        "min_backoff": job["backoffMs"] / 1000,
        "max_backoff": job["backoffMs"] / 1000,
        "concurrency": job["concurrency"],
        "dead_letter_topic": job["deadLetterTopic"] or None,
    }


def decode(record: Message) -> Message:
    """Return the arguments of `enqueue`."""
    return {
        "value": b64decode(record["value"] or ""),
        "tombstone": record["tombstone"],
        "key": None if record["key"] is None else b64decode(record["key"]),
        "headers": [(h["key"], NULL if h.get("null") else b64decode(h["value"])) for h in record.get("headers", [])],
        "to_partition": record.get("partition"),
    }


def decode_conditional(reply: Message) -> tuple[bytes, list[NewRecord]]:
    """Return the key and the records for `produce_if`."""
    records = [decode(record) for record in reply["records"]]
    return records[0]["key"], [NewRecord(r["value"], headers=r["headers"], tombstone=r["tombstone"]) for r in records]


def encode(record: Record) -> Message:
    schema = record.value_schema
    return {
        "key": None if record.key is None else b64encode(record.key).decode(),
        "value": b64encode(record.value).decode(),
        "tombstone": record.tombstone,
        "headers": [{"key": key, "value": b64encode(v).decode(), "null": v is NULL} for key, v in record.headers],
        "partition": record.partition,
        "valueSchema": None if schema is None else {"id": schema.id, "type": schema.type, "error": schema.error},
    }


def describe(error: BaseException) -> Message:
    if not isinstance(error, MalachiError):
        return {"message": repr(error)}
    refusal: Message = {}
    if isinstance(error, ConditionFailedError):
        refusal = {"refused": True, "lastId": error.last_id, "lastIsTombstone": error.last_is_tombstone}
    canceled = error.code == Code.CANCELED
    return {
        "message": str(error),
        "canceled": canceled,
        "reason": error.reason,
        "unknown": error.outcome_unknown,
        **refusal,
    }
