"""Async views of Flask, each of which runs on a new event loop."""

import shop
from flask import Flask

from cute_logger import AsyncClient

app = Flask(__name__)
shared = AsyncClient().producer("audit", linger_ms=600_000)


@app.get("/shared/<name>")
async def send(name):
    await shared.send(name)
    return name


@app.get("/<name>")
async def visit(name):
    return shop.visit(name)
