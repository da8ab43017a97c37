"""Refuse a revision of the chart that does not fit the running cluster.

A cluster that is down is no reason to refuse, because the revision may repair it. A rollback runs
this script with an older image against newer nodes, so it uses only the HTTP API and the command.
"""

# ruff: noqa: T201
from __future__ import annotations

import argparse
import json
import math
import os
import re
import ssl
import subprocess
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any, Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature

PODS: Final = tuple(f"cute-{number}" for number in range(5))
TIMEOUT_S: Final = 10
TOKEN: Final = re.compile(rb"[\x21-\x7e]{1,1024}")
UNTRUSTED_ISSUER: Final = (7, 18, 19, 20, 21)
"""OpenSSL's codes for a certificate of another CA. An expired one has a different code."""
CHECK_TIMEOUT_S: Final = 120
USAGE_ERROR: Final = 2
LONE_NODE: Final = {
    "CUTE_ID": "check",
    "CUTE_DATA": os.devnull,  # no folder, so that no disk is measured
    "CUTE_CLUSTER": "check=127.0.0.1:9101",
    "CUTE_RAFT": "127.0.0.1:9101",
    "CUTE_HTTP": "127.0.0.1:8101",
}
"""Replacements for the chart's own settings, with which the check contacts no other node."""
OF_SECRETS: Final = ("CUTE_TLS_", "CUTE_ROOT_TOKEN_FILE", "CUTE_HTTP_ADVERTISE")
"""Prefixes of the chart's variables that need a node's Secrets."""


class Mismatch(Exception):
    """The revision would harm the cluster."""


@dataclass(frozen=True)
class Revision:
    pods: Sequence[str]
    namespace: str
    has_cert_manager: bool
    token_file: Path = Path("/secrets/root-token")
    certificates: Path = Path("/certificates")
    issuer_file: Path | None = None
    """The certificate with which cert-manager signs, unless it has an issuer of the user's."""


@dataclass(frozen=True)
class Response:
    status: dict[str, Any] | None = None
    has_other_ca: bool = False


def query(revision: Revision, address: str) -> Response:
    """Request a node's status with the revision's CA and each of its tokens."""
    try:
        context = ssl.create_default_context(cafile=revision.certificates / "ca.pem")
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # as in nodes and clients
        for token in revision.token_file.read_text().split():
            with closing(HTTPSConnection(address, timeout=TIMEOUT_S, context=context)) as node:
                node.request("GET", "/v1/cluster", headers={"Authorization": f"Bearer {token}"})
                response = node.getresponse()
                if response.status == HTTPStatus.OK:
                    return Response(json.load(response))
                print(f"{address}: {response.status} {response.reason}")
    except ssl.SSLCertVerificationError as error:
        print(f"{address}: {error.verify_message}")
        return Response(has_other_ca=error.verify_code in UNTRUSTED_ISSUER)
    except (OSError, HTTPException) as error:
        print(f"{address}: {error}")
    return Response()


def is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    """Compare the names, the signature and, as OpenSSL does, the key identifiers."""
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, InvalidSignature:
        return False
    with suppress(x509.ExtensionNotFound):
        named = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
        actual = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        return named.key_identifier in (None, actual.digest)
    return True


def is_trusted(chain: list[x509.Certificate], authorities: list[x509.Certificate]) -> bool:
    """Return whether the chain's first certificate leads to one of the authorities."""
    unused = {*chain[1:], *authorities}
    reached = {chain[0]}
    while reached:
        certificate = reached.pop()
        if certificate in authorities:
            return True
        issuers = {issuer for issuer in unused if is_issued_by(certificate, issuer)}
        unused -= issuers
        reached |= issuers
    return False


def check_root_tokens(text: bytes) -> None:
    """Raise Mismatch for a file that running nodes ignore, but with which no new pod starts."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    if not 1 <= len(lines) <= 2 or not all(map(TOKEN.fullmatch, lines)):
        raise Mismatch(
            "the root token of this revision is empty or invalid:"
            " expected one or two lines of 1 to 1024 visible ASCII characters"
        )


def check_secrets(revision: Revision) -> None:
    """Raise Mismatch unless every pod would get a token, and a trusted certificate for its name."""
    pods = () if revision.has_cert_manager else revision.pods
    certificates = [revision.certificates / f"{pod}.pem" for pod in pods]
    for path in (revision.token_file, revision.certificates / "ca.pem", *certificates):
        if not path.exists():
            raise Mismatch(f"the Secrets of this revision have no {path.name}")
    check_root_tokens(revision.token_file.read_bytes())
    domain = f"cute-nodes.{revision.namespace}.svc"
    authorities = x509.load_pem_x509_certificates((revision.certificates / "ca.pem").read_bytes())
    if revision.issuer_file is not None:
        if not revision.issuer_file.exists():
            raise Mismatch("the Secret certManager.caSecretName has no tls.crt")
        chain = x509.load_pem_x509_certificates(revision.issuer_file.read_bytes())
        if not is_trusted(chain, authorities):
            raise Mismatch("cert-manager would sign with a CA that is not in ca.pem")
    for path in certificates:
        chain = x509.load_pem_x509_certificates(path.read_bytes())
        if not is_trusted(chain, authorities):
            raise Mismatch(f"no CA in ca.pem has signed {path.name}")
        names = chain[0].extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        hosts = names.get_values_for_type(x509.DNSName)
        if f"{path.stem}.{domain}" not in hosts and f"*.{domain}" not in hosts:
            raise Mismatch(f"expected {path.stem}.{domain} in {path.name}, got {', '.join(hosts)}")


def check(revision: Revision, addresses: Sequence[str], installed_pods: int) -> None:
    """Raise Mismatch if the revision does not fit the nodes at these addresses."""
    with ThreadPoolExecutor() as pool:
        responses = list(pool.map(lambda address: query(revision, address), addresses))
    statuses = [response.status for response in responses if response.status]
    if installed_pods or statuses:
        check_secrets(revision)
    if statuses:
        newest = max(statuses, key=lambda status: (bool(status["leader"]), status["commit_index"]))
        members = {node["id"] for node in newest["nodes"]}
        if dropped := [pod for pod in PODS if pod in members and pod not in revision.pods]:
            raise Mismatch(
                f"these members would have no pod: {', '.join(dropped)}."
                ' Keep nodes=5, or follow "Shrink to three nodes"'
            )
    elif any(response.has_other_ca for response in responses):
        raise Mismatch("the nodes' certificates are from a CA that this revision does not trust")
    elif len(revision.pods) < installed_pods:
        raise Mismatch(
            f"this revision has {len(revision.pods)} of {installed_pods} pods, and no node confirms"
            " that the other members were removed. Keep nodes=5 for the repair"
        )


def hours_of(age: str) -> float:
    return math.inf if age == "forever" else int(age[:-1]) * {"h": 1, "d": 24}[age[-1]]


def check_retentions(retentions: Sequence[tuple[str, str, str]]) -> None:
    """Raise Mismatch with all values that would shrink, because one permission covers them all.

    Each item has a value's name, its installed age (empty if it may shrink), and its new age.
    """
    changes = [
        f"{name} would change from {installed} to {keep}"
        for name, installed, keep in retentions
        if installed and hours_of(keep) < hours_of(installed)
    ]
    if changes:
        raise Mismatch(
            f"{', and '.join(changes)}, which deletes older backups."
            " If you intend that, run `./manage.sh allow-shorter-keep`, and repeat the command"
        )


def check_settings(variables: Mapping[str, str], has_hidden_settings: bool) -> None:
    """Raise Mismatch if a node of this image would refuse the settings among these variables.

    With `has_hidden_settings`, nodes get further settings, which may resolve a conflict between
    two values. Then only a value that is invalid by itself is refused.
    """
    kept = {name: value for name, value in variables.items() if not name.startswith(OF_SECRETS)}
    try:
        result = subprocess.run(
            ["cute", "node", "--check"],  # noqa: S607  # the image has it on PATH
            env=kept | LONE_NODE,
            capture_output=True,
            text=True,
            timeout=CHECK_TIMEOUT_S,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        print(f"the settings were not checked: {error}")
        return
    # Only invalid settings are a usage error. The other checks concern this pod, and go to stdout.
    _, is_refused, reason = result.stderr.partition("Error: ")
    if result.returncode != USAGE_ERROR or not is_refused:
        return
    if has_hidden_settings and "(environment)" not in reason:
        print(f"extraEnv must resolve this conflict of settings: {reason}")
        return
    raise Mismatch(f"no node would start with these settings: {reason.strip()}")


def installed_value(name: str) -> str:
    """Return a key of the ConfigMap cute-installed; empty before the first installation."""
    path = Path("/installed", name)
    return path.read_text() if path.exists() else ""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, required=True)
    parser.add_argument("--namespace", required=True)
    parser.add_argument("--cert-manager", action="store_true")
    parser.add_argument("--issuer", type=Path)
    parser.add_argument("--keep", nargs=2, action="append", metavar=("NAME", "AGE"), default=[])
    parser.add_argument("--hidden-settings", action="store_true")
    options = parser.parse_args()
    revision = Revision(
        PODS[: options.nodes], options.namespace, options.cert_manager, issuer_file=options.issuer
    )
    installed_pods = int(installed_value("nodes") or 0)
    addresses = [f"{pod}.cute-nodes:8101" for pod in PODS[: installed_pods or len(PODS)]]
    try:
        check_settings(os.environ, options.hidden_settings)
        check_retentions([(name, installed_value(name), keep) for name, keep in options.keep])
        check(revision, addresses, installed_pods)
    except Mismatch as error:
        sys.exit(f'Nothing was changed: {error}. See "If Helm refuses" in deploy/helm.md.')


if __name__ == "__main__":
    main()
