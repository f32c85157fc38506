"""Writes from a child of multiprocessing, while the parent has a buffered record."""

import multiprocessing
import sys

import shared

shared.producer.enqueue("buffered")
child = multiprocessing.get_context("fork").Process(target=shared.write)
child.start()
child.join()
sys.exit(child.exitcode)
