"""A service that invoices each order exactly once, and tracks each customer's total.

    python order_service.py URL …

Orders have the customer as key and the amount as value. The invoice, the customer's new total and
the order's completion are one log entry, so they are atomic under any crash. Any number of
instances may run: one is active, and another takes over when it stops.
"""

import sys

from cute_logger import Client, Record, TxAppend


def serve(log: Client) -> None:
    with log.consume("orders", group="billing") as orders:
        spent = {total.key: int(total.value) for total in log.read_iter("spent")}
        for order in orders:
            total = spent.get(order.key, 0) + int(order.value)
            invoice = TxAppend("invoices", Record(order.value, order.key))
            orders.transact([invoice, TxAppend("spent", Record(b"%d" % total, order.key))])
            spent[order.key] = total


if __name__ == "__main__":
    with Client(sys.argv[1:]) as log:
        serve(log)
