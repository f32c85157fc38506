"""A web service that stores each order in the topic `orders`, for worker.py to process.

malachi topic create orders
pip install fastapi gunicorn uvicorn-worker
gunicorn --preload --workers 2 --worker-class uvicorn_worker.UvicornWorker service:app
curl -X PUT http://127.0.0.1:8000/orders/1 -d book
"""

import contextlib
import os
from collections.abc import AsyncIterator

from fastapi import FastAPI, HTTPException, Request

from malachi import AsyncClient, AsyncProducer, MalachiError

SERVERS = os.environ.get("MALACHI_SERVER", "http://127.0.0.1:4040").split(",")

# With --preload, this runs before the fork. Each process gets its own connections and buffer.
client = AsyncClient(SERVERS, credential=os.environ.get("MALACHI_KEY"))
orders = AsyncProducer(client, "orders")


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with client, orders:
        yield


app = FastAPI(lifespan=lifespan)


@app.put("/orders/{order}", status_code=204)
async def put_order(order: str, request: Request) -> None:
    try:
        await orders.send(await request.body(), key=order)  # returns when the record is durable
    except MalachiError as error:
        raise HTTPException(503, str(error)) from error
