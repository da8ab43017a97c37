"""Send a mail for each order, as a line of `mails.jsonl`. Any number of copies share the work.

A mail is sent at least once. After a crash it may be sent again, with the same id, by which a mail
service would drop it.
"""

import json
import os

from cute_logger import Client, Record

TTL_S = float(os.environ.get("SHOP_TTL", "10"))
"""The time after which the jobs of a crashed copy go to another."""


def send_mail(record: Record) -> None:
    assert record.key is not None
    order = record.json()
    text = f"Thank you for your order of {order['cents']} cents."
    mail = {"id": record.key.decode(), "to": order["customer"], "text": text}
    with open("mails.jsonl", "a") as mails:
        mails.write(json.dumps(mail) + "\n")


def main() -> None:
    with Client() as log:
        log.create_stream("orders", exist_ok=True)
        with log.work("orders", group="mails", ttl=TTL_S) as jobs:
            for job in jobs:
                with job:  # the job is done only when this block ends
                    send_mail(job.record)


if __name__ == "__main__":
    main()
