"""Tasks and iterators of asyncio that survive errors and cancellation."""
