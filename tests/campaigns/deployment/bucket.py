"""An S3 server in the campaign's network, whose certificate is from a private CA."""

from __future__ import annotations

import logging
from pathlib import Path

from support.certificates import certified, files_of

from .network import HOST
from .terminal import in_background


def serve_bucket(folder: Path, name: str) -> dict[str, str]:
    """Start a server with this bucket, and return its clients' variables. Its CA is in `folder`."""
    from moto.server import DomainDispatcherApplication, create_backend_app
    from werkzeug.serving import make_server
    from werkzeug.test import Client

    logging.getLogger("werkzeug").setLevel(logging.CRITICAL)
    certified(folder, "s3", host=HOST)
    files = files_of(folder, "s3")
    application = DomainDispatcherApplication(create_backend_app)
    assert Client(application).put(f"/{name}").status_code == 200
    server = make_server(HOST, 0, application, threaded=True, ssl_context=(files.cert, files.key))
    in_background(server.serve_forever)
    return {
        "AWS_ENDPOINT_URL": f"https://{HOST}:{server.port}",
        "AWS_ACCESS_KEY_ID": "campaign",
        "AWS_SECRET_ACCESS_KEY": "campaign",
        "AWS_EC2_METADATA_DISABLED": "true",
    }
