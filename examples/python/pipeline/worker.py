"""Writes an invoice for every order of service.py. Run several to share the work.

malachi topic create invoices
python worker.py
"""

import asyncio
import os
import signal

from malachi import AsyncClient, AsyncGroupConsumer, AsyncProducer

SERVERS = os.environ.get("MALACHI_SERVER", "http://127.0.0.1:4040").split(",")


async def main() -> None:
    async with (
        AsyncClient(SERVERS, credential=os.environ.get("MALACHI_KEY")) as client,
        AsyncProducer(client, "invoices") as invoices,
        # An order is committed only when its invoice is durable.
        AsyncGroupConsumer(client, "orders", "billing", before_commit=invoices.flush) as orders,
    ):
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, orders.stop)
        async for order in orders:
            await invoices.enqueue(b"invoice for " + order.value, key=order.key)


asyncio.run(main())
