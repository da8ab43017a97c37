"""The likely cause of an error from object storage, and its remedy."""

from __future__ import annotations

import re
from enum import Enum

_NOISE = re.compile(
    r"^\[Errno \d+\] |An error occurred \(.*?\) when calling the \w+ operation( \(.*?\))?: "
    r"|\?list-type=[^\" ]*"
    r"|Parameter validation failed:\s*|: Bucket name must match.*"
)
"""Boilerplate in the error messages of Amazon's library."""
_CHECKSUM_HEADER = re.compile("x-amz-(sdk-)?checksum|trailer|aws.chunked", re.IGNORECASE)


class Cause(Enum):
    """A kind of failure. Its value is the message, with a slot for the library's own."""

    UNKNOWN_KEY = (
        "access denied: the key is unknown ({}); check the credentials in AWS_ACCESS_KEY_ID, and"
        " that AWS_ENDPOINT_URL names their provider"
    )
    WRONG_SIGNATURE = (
        "access denied: the signature is wrong ({}); check the credentials in"
        " AWS_SECRET_ACCESS_KEY, and that no proxy changes the Host header"
    )
    EXPIRED_KEY = (
        "access denied: the credentials are expired or invalid ({}); renew the key and"
        " AWS_SESSION_TOKEN"
    )
    NO_KEY = "no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
    DENIED = (
        "access denied ({}); requires valid credentials with list, read, write and delete"
        " permissions"
    )
    CHECKSUM = (
        "the server refused an upload ({}), probably for its checksum: set"
        " AWS_REQUEST_CHECKSUM_CALCULATION=when_required"
    )
    NO_CHECKSUM = "the bucket requires checksums ({}): unset AWS_REQUEST_CHECKSUM_CALCULATION"
    REGION = "wrong region ({}): set AWS_DEFAULT_REGION to the bucket's region"
    CLOCK = "this machine's clock differs from the server's ({}): synchronize the clocks"
    COLD = "a file is in cold storage: restore it to a storage class that can be read"
    FULL = "the bucket is full ({}): raise its quota, or free space"
    TOO_LARGE = "an upload is too large ({}): raise the body size limit of the server or its proxy"
    THROTTLED = "the server is throttling requests ({}): retry later, or raise its rate limit"
    UNAVAILABLE = "the server is unavailable ({}): check it and its proxy, or retry later"
    SERVER_ERROR = "the server failed ({}): check its log or status page, or retry later"
    CERTIFICATE = "{}; name a private CA in AWS_CA_BUNDLE, or check AWS_ENDPOINT_URL"
    NO_CONNECTION = "{}; check AWS_ENDPOINT_URL, the network, and that the server is running"
    CONNECTION_LOST = "the connection was lost ({}): check the network and any proxy, and try again"
    TIMEOUT = "{}; check the server, the network and any proxy"
    ABANDONED = "the request was abandoned, because the command is stopping"
    OTHER = "{}"

    def describe(self, error: BaseException) -> str:
        return self.value.format(error_text(error).rstrip("."))


REJECTED_KEY = frozenset({Cause.UNKNOWN_KEY, Cause.WRONG_SIGNATURE, Cause.EXPIRED_KEY})
OUTAGES = frozenset({Cause.THROTTLED, Cause.UNAVAILABLE, Cause.SERVER_ERROR})
"""Causes that lie in the file if they persist while listings work: MinIO reports a lost one so."""
FILE_FAULTS = OUTAGES | {Cause.DENIED, Cause.COLD, Cause.OTHER}
"""Causes of a failed read that may lie in the file."""

_NAMES = {
    Cause.UNKNOWN_KEY: ("InvalidAccessKeyId", "InvalidSecurity", "Unauthorized"),
    Cause.WRONG_SIGNATURE: ("SignatureDoesNotMatch",),
    Cause.EXPIRED_KEY: ("ExpiredToken", "InvalidToken", "InvalidTokenId", "TokenRefreshRequired"),
    Cause.NO_KEY: ("NoCredentialsError", "PartialCredentialsError"),
    Cause.CHECKSUM: ("XAmzContentSHA256Mismatch", "MissingContentLength", "411"),
    Cause.REGION: (
        "AuthorizationHeaderMalformed",
        "IllegalLocationConstraintException",
        "InvalidRegion",
        "InvalidRegionName",
        "PermanentRedirect",
        "301",
    ),
    Cause.CLOCK: ("RequestTimeTooSkewed",),
    Cause.COLD: ("InvalidObjectState",),
    Cause.FULL: ("QuotaExceeded", "XMinioAdminBucketQuotaExceeded", "507"),
    Cause.TOO_LARGE: ("EntityTooLarge", "413"),
    Cause.THROTTLED: ("SlowDown", "429"),
    Cause.UNAVAILABLE: ("502", "503", "504"),
    Cause.SERVER_ERROR: ("500",),
    Cause.CERTIFICATE: ("SSLError",),
    Cause.NO_CONNECTION: (
        "ConnectionClosedError",
        "ConnectTimeoutError",
        "EndpointConnectionError",
        "ProxyConnectionError",
    ),
    Cause.CONNECTION_LOST: (
        "BrokenPipeError",
        "ClientConnectionError",
        "ClientPayloadError",
        "ConnectionAbortedError",
        "ConnectionResetError",
        "EOFError",
        "IncompleteReadError",
        "ResponseStreamingError",
    ),
    Cause.TIMEOUT: ("RequestTimeout", "ReadTimeoutError", "Stalled", "TimeoutError"),
    Cause.ABANDONED: ("Abandoned",),
    Cause.DENIED: ("PermissionError",),
}
"""S3's error codes, HTTP statuses, and exception classes, whose libraries may not be installed."""
_CAUSES = {name: cause for cause, names in _NAMES.items() for name in names}


def cause_of(error: BaseException) -> Cause:
    """Classify an error of the storage library."""
    status = _response_field(error, "ResponseMetadata", "HTTPStatusCode")
    for name in (error_code(error), status, *(kind.__name__ for kind in type(error).__mro__)):
        if name in _CAUSES:
            return _CAUSES[name]
    if "Content-MD5" in str(error) and "required" in str(error):
        return Cause.NO_CHECKSUM
    if _CHECKSUM_HEADER.search(str(error)):
        return Cause.CHECKSUM
    return Cause.OTHER


def error_code(error: BaseException) -> str:
    """Return S3's code for an error of `s3fs`; empty if there was no response."""
    return _response_field(error, "Error", "Code")


def error_text(error: BaseException) -> str:
    """Return the library's message without its boilerplate."""
    if text := _NOISE.sub("", str(error)):
        return text
    if isinstance(error, TimeoutError):
        return "timed out"
    return error_code(error) or type(error).__name__


def _response_field(error: BaseException, section: str, name: str) -> str:
    # s3fs chains the error of Amazon's library, or passes it on.
    response = getattr(error.__cause__ or error, "response", None)
    return str(response.get(section, {}).get(name, "")) if isinstance(response, dict) else ""
