"""`GET /v1/log`: the one order as pages, and as events."""
