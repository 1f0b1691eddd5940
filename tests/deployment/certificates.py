"""Certificates and keys of a federation on one machine."""

import os
import re
import subprocess
from pathlib import Path
from typing import Any

_PAGE = Path(__file__).parents[2] / "docs" / "guide" / "deployment.md"


def make_certificates(home: Path) -> Path:
    """Run the manual's commands; return the folder with the CA's and server's files."""
    blocks = re.findall(r"^```sh\n(.*?)^```", _PAGE.read_text("utf-8"), re.M | re.S)
    (commands,) = (block for block in blocks if "openssl" in block)
    _run(home, "sh", "-ec", commands)
    return home / "fl" / "ca"


def create_tls_options(home: Path, *link_options: str) -> dict[str, Any]:
    """Return the arguments of a `Federation` with TLS, and more SuperLink options."""
    folder = make_certificates(home)
    ca = folder / "ca.crt"
    return {
        "link_options": (
            *("--ssl-ca-certfile", str(ca)),
            *("--ssl-certfile", str(folder / "server.pem")),
            *("--ssl-keyfile", str(folder / "server.key")),
            *link_options,
        ),
        "trust": f'root-certificates = "{ca}"',
        "node_options": lambda _: ("--root-certificates", str(ca)),
    }


def make_key(path: Path) -> Path:
    """Generate a SuperNode's key pair."""
    _run(path.parent, "ssh-keygen", "-q", "-t", "ecdsa", "-N", "", "-f", path.name)
    return path


def _run(home: Path, *command: str) -> None:
    environment = os.environ | {"HOME": str(home)}
    subprocess.run(
        command, cwd=home, env=environment, check=True, capture_output=True, text=True
    )
