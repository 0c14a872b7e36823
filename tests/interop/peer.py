"""A peer that reads one command per input line and replies to each with one line.

Arguments: redlock-py or redlock-fifo, and the ports of the servers.
"""

import logging
import sys
import time

import redis
from redlock import Redlock
from redlock_fifo.fifo_redlock import FIFORedlock

# It reports each try that fails.
logging.disable(logging.CRITICAL)
kind, ports = sys.argv[1], sys.argv[2:]
nodes = [{"host": "127.0.0.1", "port": int(port)} for port in ports]
if kind == "redlock-py":
    redlock = Redlock(nodes, retry_count=1, retry_delay=0.01)
else:
    # Keep the queue short, because a waiter advances only one position per step.
    redlock = FIFORedlock(nodes, retry_delay=0.01, fifo_retry_count=2, fifo_retry_delay=0.01, fifo_queue_length=2)


def contend(name, seconds, store):
    """Locks repeatedly. Counts the acquisitions, and those that overlapped with another holder."""
    store = redis.StrictRedis(host="127.0.0.1", port=int(store))
    until, served, met = time.monotonic() + float(seconds), 0, 0
    while served == 0 or time.monotonic() < until:
        mine = redlock.lock(name, 10000)
        if mine:
            met += store.incr("inside") != 1
            time.sleep(0.002)
            store.decr("inside")
            redlock.unlock(mine)
            served += 1
        time.sleep(0.002)
    return f"{served} {met}"


held = None
print("ready", flush=True)
for line in sys.stdin:
    order, *words = line.split()
    if order == "lock":
        held = redlock.lock(words[0], int(words[1]))
        answer = "yes" if held else "no"
    elif order == "unlock":
        answer = "done"
        redlock.unlock(held)
    else:
        answer = contend(*words)
    print(answer, flush=True)
