"""Operates the admin screen of Kaskade, a Kafka console, with keys: console.py SERVERS.

It prints the row of the only topic, edits the topic, and prints the row again.
"""

import asyncio
import logging
import os
import sys

from kaskade.admin import KaskadeAdmin


async def main():
    app = KaskadeAdmin({"bootstrap.servers": sys.argv[1]}, refresh_interval=1)
    async with app.run_test(size=(160, 50)) as pilot:
        table = app.query_one("#topics-table")

        async def until(done):
            while not done():
                await pilot.pause(0.1)

        async def print_row(partitions):
            def is_loaded():
                row = table.get_row_at(0) if table.row_count else None
                return row and row[1] == partitions and row[-1][-1].isdigit()

            await until(is_loaded)
            print(*table.get_row_at(0), file=sys.__stdout__, flush=True)  # the app has sys.stdout

        await print_row("2")
        table.focus()
        await until(lambda: app.focused is table)
        await pilot.press("e")
        await until(lambda: app.focused and app.focused.id == "partitions")
        await pilot.press("3", "tab", *"86400000", "ctrl+s")  # a focused field is selected
        await print_row("3")
        await until(lambda: all(worker.name != "update_topic" for worker in app.workers))
        os._exit(0)  # a refresh that runs during an orderly exit fails on the closed screen


logging.basicConfig(level=logging.WARNING, stream=sys.stderr)
asyncio.run(main())
