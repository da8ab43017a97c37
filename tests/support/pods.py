"""The variables and probes of a container, as a kubelet derives them from its specification."""

from __future__ import annotations

import re
import ssl
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from .machines import ROOT
from .waiting import DEADLINE_S


def image_environment(checkout: Path = ROOT) -> dict[str, str]:
    dockerfile = (checkout / "deploy/docker/Dockerfile").read_text()
    return dict(re.findall(r"\b(CUTE_[A-Z_]+)=(\S+)", dockerfile))


def environment_of(container: dict[str, Any], pod: str, namespace: str) -> dict[str, str]:
    """Return the container's variables. Raises KeyError if one refers to a later one."""
    fields = {"metadata.name": pod, "metadata.namespace": namespace}
    values: dict[str, str] = {}
    for variable in container.get("env", ()):
        if "valueFrom" in variable:
            value = fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
        else:
            value = re.sub(r"\$\((\w+)\)", lambda name: values[name[1]], variable["value"])
        values[variable["name"]] = value
    return values


def probe(container: dict[str, Any], name: str, host: str, timeout_s: float = DEADLINE_S) -> int:
    """Return the probe's status, or 0. A kubelet ignores the certificate."""
    request = container[name]["httpGet"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusting.check_hostname = False
    trusting.verify_mode = ssl.CERT_NONE
    url = f"{request['scheme'].lower()}://{host}:{ports[request['port']]}{request['path']}"
    try:
        with urllib.request.urlopen(url, context=trusting, timeout=timeout_s) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        error.close()
        return error.code
    except OSError:
        return 0
