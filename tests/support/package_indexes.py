"""The translation of pip's settings for uv."""

from __future__ import annotations

import ast
import subprocess
import sys

UV_OPTIONS = {
    "index-url": "--default-index",
    "extra-index-url": "--index",
    "find-links": "--find-links",
    "trusted-host": "--allow-insecure-host",
}
UV_VARIABLES = {"cert": "SSL_CERT_FILE", "client-cert": "SSL_CLIENT_CERT", "proxy": "ALL_PROXY"}


def pip_settings() -> tuple[list[str], dict[str, str]]:
    """Return options and variables that make uv use the package indexes that pip uses."""
    command = [sys.executable, "-m", "pip", "config", "list"]
    lines = subprocess.check_output(command, text=True).splitlines()
    listed = dict(line.split("=", 1) for line in lines)
    settings = {
        name.removeprefix(section): ast.literal_eval(value)
        for section in ("global.", "install.", ":env:.")
        for name, value in listed.items()
        if name.startswith(section)
    }
    options = ["--index-strategy", "unsafe-best-match"]  # as pip: all indexes count alike
    for name, option in UV_OPTIONS.items():
        options += [f"{option}={value}" for value in settings.get(name, "").split()]
    variables = {UV_VARIABLES[name]: settings[name] for name in UV_VARIABLES.keys() & settings}
    return options, variables
