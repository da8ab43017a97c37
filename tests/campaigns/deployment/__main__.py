"""Take the files of deploy/ through a deployment's life, by the manual, while three clients write.

Prints each step's longest pause for each client. Exits with 1 if a command fails, if a record is
lost or doubled, or if a client gets an error in a step that needs no outage.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Final

from support.machines import ROOT

from .compose import Compose
from .control_plane import PROGRAMS
from .helm import HELM_STEPS, Helm
from .images import can_build, image_of
from .kubernetes import KUBERNETES_STEPS
from .kustomize import Kustomize
from .life import OUTAGES, STEPS, Deployment
from .network import isolate

STEPS_OF_PLATFORM: Final = {
    "helm": HELM_STEPS,
    "kubernetes": KUBERNETES_STEPS,
    "trial": KUBERNETES_STEPS,
    "compose": STEPS,
}
UPGRADE_OF_PLATFORM: Final = {
    "helm": ("upgrade", "roll_back", "upgrade"),
    "kubernetes": ("upgrade", "adopt_options"),
    "trial": ("upgrade", "adopt_options"),
    "compose": ("upgrade",),
}


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="campaigns.deployment", description=__doc__)
    parser.add_argument("platform", choices=STEPS_OF_PLATFORM)
    parser.add_argument(
        "--release", type=Path, help="start from this checkout of the previous release"
    )
    parser.add_argument(
        "--steps", nargs="*", choices=HELM_STEPS, help="default: all; for a trial, connect"
    )
    parser.add_argument("--gate", action="store_true", help="turn on MaxUnavailableStatefulSet")
    parser.add_argument(
        "--schemas", type=Path, help="also try the components, with the CRDs in this folder"
    )
    parser.add_argument("--dns-cache-s", type=int, default=30, help="default: 30, as with kubeadm")
    parser.add_argument("--keep", action="store_true", help="keep the logs of a run that passes")
    options = parser.parse_args()
    needed = ["bwrap", "ip", "iptables", "nsenter", "openssl", "setpriv", "unshare"]
    needed += ["docker-compose"] if options.platform == "compose" else ["kubectl", *PROGRAMS]
    if options.platform == "helm":
        needed.append("helm")
    if missing := [program for program in needed if shutil.which(program) is None]:
        parser.error(f"missing programs: {', '.join(missing)}")
    if os.geteuid() != 0:
        parser.error("network namespaces need root")
    if options.platform == "compose" and (options.gate or options.schemas):
        parser.error("--gate and --schemas are for Kubernetes")
    if unknown := {*(options.steps or ())} - {*STEPS_OF_PLATFORM[options.platform]}:
        parser.error(f"{options.platform} lacks these steps: {', '.join(sorted(unknown))}")
    return options


def steps_of(options: argparse.Namespace) -> list[str]:
    steps = []
    if options.release:
        steps += UPGRADE_OF_PLATFORM[options.platform]
    if options.steps is not None:
        steps += options.steps
    elif options.platform == "trial":
        steps.append("connect")
    else:
        steps += STEPS_OF_PLATFORM[options.platform]
    if options.schemas:
        steps.append("components")
    return steps


def install(options: argparse.Namespace, folder: Path) -> Deployment:
    deployment: Deployment
    if options.platform == "compose":
        deployment = Compose(folder)
    else:
        schemas = options.schemas and options.schemas.resolve()
        kind = Helm if options.platform == "helm" else Kustomize
        deployment = kind(
            folder, has_gate=options.gate, dns_cache_s=options.dns_cache_s, schemas=schemas
        )
    if options.release:
        deployment.install_release(options.release.resolve())
    elif options.platform == "trial":
        deployment.install_trial()
    else:
        deployment.install()
    deployment.start_writers()
    return deployment


def take_steps(deployment: Deployment, steps: list[str]) -> bool:
    """Return whether the clients got errors only in outages."""
    ledger = deployment.ledger
    has_passed = True
    for step in steps:
        began = time.monotonic()
        deployment.take_step(step)
        ledger.wait_for_writes()
        summary = ledger.check()
        errors = ledger.errors(began)
        pauses = "  ".join(f"{name} {s:4.1f}" for name, s in ledger.longest_pauses(began).items())
        taken_s = time.monotonic() - began
        print(f"{step:19}{taken_s:4.0f} s; pauses in s: {pauses}; {len(errors)} errors; {summary}")
        if errors and step not in OUTAGES:
            print(f"FAILED: {errors[0]}")
            has_passed = False
    return has_passed


def exit_on_thread_error(error: threading.ExceptHookArgs) -> None:
    threading.__excepthook__(error)
    os._exit(1)


def main() -> None:
    options = parse_options()
    image_of(ROOT).prepare()
    if options.release:
        image_of(options.release.resolve()).prepare()
    isolate()
    threading.excepthook = exit_on_thread_error
    sys.stdout.reconfigure(line_buffering=True)
    folder = Path(tempfile.mkdtemp(prefix="cute-deployment-"))
    print(f"files and logs are in {folder}")
    print("containers run", "the built image" if can_build() else "the checkout: missing buildah")
    if not take_steps(install(options, folder), steps_of(options)):
        sys.exit(1)
    print("passed")
    if not options.keep:
        threading.excepthook = lambda _: None  # the stand-ins lose their files
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main()
