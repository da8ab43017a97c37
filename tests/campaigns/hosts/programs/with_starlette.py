"""The shop under Starlette, with an endless response and an unclosed async producer."""

import shop
from starlette.applications import Starlette
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from cute_logger import AsyncClient

unclosed = AsyncClient().producer("audit", linger_ms=600_000)


async def follow(request):
    async def lines():
        async with AsyncClient() as log, log.producer("audit", linger_ms=600_000) as audit:
            await audit.send(request.path_params["name"])
            yield b"following\n"
            async for record in log.tail("sent"):
                yield record.value

    return StreamingResponse(lines())


async def send(request):
    await unclosed.send(name := request.path_params["name"])
    return Response(name)


def visit(request):
    return Response(shop.visit(request.path_params["name"]))


app = Starlette(
    routes=[Route("/follow/{name}", follow), Route("/send/{name}", send), Route("/{name}", visit)]
)
