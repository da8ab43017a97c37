"""The shop as a task of Celery, with a last record from a receiver of its shutdown signal."""

import os

import shop
from celery import Celery, signals

app = Celery("shop", broker=os.environ["REDIS_URL"])


def sign_off(**_):
    shop.producer.send("left")
    shop.producer.flush()


@app.task(name="visit")
def visit(name):
    shop.visit(name)
    signals.worker_process_shutdown.connect(sign_off)
