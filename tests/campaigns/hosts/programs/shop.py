"""An application for every host. Each visit writes its name by a call, a producer and a logger.

The variable SHOP lists options: `early` has a visit at import, and `wait` leaves nothing buffered.
"""

import logging
import os

from cute_logger import Client, LogHandler

OPTIONS = os.environ["SHOP"].split()

log = Client(timeout=60)
producer = log.producer("sent", linger_ms=float(os.environ["LINGER_MS"]))
logger = logging.Logger("shop")
logger.addHandler(LogHandler(stream="logged", wait="wait" in OPTIONS))


def visit(name):
    producer.send(name)
    receipt = log.produce("produced", name)
    (record,) = log.read("produced", receipt.first_offset, limit=1)
    logger.info(name)
    if "wait" in OPTIONS:
        producer.flush()
    return record.value


def application(environ, start_response):
    body = visit(environ["PATH_INFO"].rpartition("/")[2])
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]


if "early" in OPTIONS:
    visit("early")
