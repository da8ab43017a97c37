"""`GET /v1/log`: the global order as pages, and as events."""
