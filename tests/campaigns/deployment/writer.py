"""An application that appends numbered records to the stream `ledger`, with three clients.

It prints a line `outcome CLIENT NUMBER TIME RESULT` for each record. The Python and Kafka clients
have their default timeouts; the HTTP client retries for a minute.
"""

from __future__ import annotations

import http.client
import itertools
import json
import os
import ssl
import threading
import time
from collections.abc import Callable
from urllib.parse import urlsplit

from confluent_kafka import KafkaException, Producer

from cute_logger import Client

ADDRESSES = [urlsplit(url).netloc for url in os.environ["CUTE_SERVER"].split(",")]
Append = Callable[[str], object]


def python_client() -> Append:
    log = Client()
    return lambda value: log.produce("ledger", value)


def http_client() -> Append:
    """Open a connection for each request, so that it notices certificates and the Service."""
    tls = ssl.create_default_context(cafile=os.environ["CUTE_CA"])
    addresses = itertools.cycle(ADDRESSES)

    def append(value: str) -> None:
        headers = {
            "Authorization": f"Bearer {os.environ['CUTE_TOKEN']}",
            "Content-Type": "application/json",
            "Idempotency-Key": value,
        }
        body = json.dumps({"records": [{"value": value}]})
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline:
            connection = http.client.HTTPSConnection(next(addresses), timeout=3, context=tls)
            try:
                connection.request("POST", "/v1/streams/ledger/records", body, headers)
                status = connection.getresponse().status
            except OSError, http.client.HTTPException:
                status = 503
            connection.close()
            if status < 300:
                return
            if status < 500 and status != 429:
                raise ValueError(f"status {status}")
            time.sleep(0.2)
        raise TimeoutError

    return append


def kafka_client() -> Append:
    settings = {
        "bootstrap.servers": ",".join(ADDRESSES),
        "enable.idempotence": True,
        "security.protocol": "SASL_SSL",
        "sasl.mechanism": "PLAIN",
        "sasl.username": "cute",
        "sasl.password": os.environ["CUTE_TOKEN"],
        "ssl.ca.location": os.environ["CUTE_CA"],
    }
    producer = Producer(settings)

    def append(value: str) -> None:
        errors = []
        producer.produce("ledger", value, on_delivery=lambda error, _: errors.append(error))
        producer.flush()
        if errors != [None]:
            raise KafkaException(*errors)

    return append


def write(name: str, append: Append) -> None:
    for number in itertools.count():
        try:
            append(f"{name}-{number}")
            result = "ok"
        except Exception as error:
            result = repr(error)
        os.write(1, f"outcome {name} {number} {time.monotonic()} {result}\n".encode())
        time.sleep(0.5)


if __name__ == "__main__":
    clients = {"python": python_client(), "http": http_client(), "kafka": kafka_client()}
    threads = [threading.Thread(target=write, args=client) for client in clients.items()]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
