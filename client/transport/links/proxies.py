"""The meaning of a reverse proxy's error responses."""

from __future__ import annotations

from typing import Final

from ...errors import BatchTooLarge, CuteError, Forbidden, Refused, Throttled, Unauthenticated

_STATUS: Final = "proxy_status"
"""The key in an error's `facts` that marks it as coming from a proxy; it holds the HTTP status."""
_REDIRECT: Final = Refused, "redirects are not followed, so use the final URL"
_REFUSALS: Final[dict[int, tuple[type[Refused], str]]] = {
    **dict.fromkeys((301, 302, 303, 307, 308), _REDIRECT),
    400: (Refused, "it cannot parse the request; check whether the URL needs https"),
    401: (Unauthenticated, "it requires valid credentials"),
    403: (Forbidden, "access is denied"),
    407: (Unauthenticated, "it requires valid credentials"),
    413: (BatchTooLarge, "the body exceeds its limit (client_max_body_size in nginx)"),
    414: (Refused, "the URL exceeds its limit"),
    429: (Throttled, "its rate limit is exceeded"),
    431: (Refused, "the headers exceed its limit"),
}
"""Exception class and explanation for each status with which a proxy refuses a request.

Of these, only 429 is retried. 404 and 405 are excluded: gateways return them while they start.
"""


def proxy_refusal(node: str, status: int, location: str | None) -> Refused | None:
    """Return the error for a response from a proxy or other server; None if its status is not
    in `_REFUSALS`.
    """
    if status not in _REFUSALS:
        return None
    kind, reason = _REFUSALS[status]
    target = f" to {location[:200]!r}" if location and status < 400 else ""
    detail = f"{node}: a proxy or another server responded with HTTP status {status}{target}"
    return kind(f"{detail}: {reason}", facts={_STATUS: status})


def missing_route(node: str, status: int) -> Refused:
    """Return the error of an optional call that a gateway did not pass on."""
    detail = f"{node}: a proxy or another server responded with HTTP status {status}"
    return Refused(detail, facts={_STATUS: status})


def is_missing_route(failure: CuteError) -> bool:
    return is_from_proxy(failure) and failure.facts[_STATUS] not in _REFUSALS


def is_from_proxy(failure: CuteError) -> bool:
    return _STATUS in failure.facts
