"""Make one attempt to save a file over HTTP.

pooch's own downloader would unpack archives, and can trust only one file or one folder
of certificates.
"""

import ssl
import sys
from http import HTTPStatus
from pathlib import Path
from typing import Any
from urllib.parse import urljoin, urlsplit

import requests
from requests.adapters import HTTPAdapter
from tqdm import tqdm

from ..errors import SimulationError

#: How long a server may send nothing. A slow download may take any time.
_TIMEOUT_SECONDS = 30.0
_CHUNK_BYTES = 2**16
#: The client errors that may pass with time.
_TEMPORARY_ERRORS = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)


class _SystemTrustAdapter(HTTPAdapter):
    """Also trusts the system's certificates, or SSL_CERT_FILE and SSL_CERT_DIR."""

    def build_connection_pool_key_attributes(self, *args: Any, **kwargs: Any) -> Any:
        host, pool = super().build_connection_pool_key_attributes(*args, **kwargs)
        return host, pool | {"ssl_context": ssl.create_default_context()}


def save_response(address: str, path: Path) -> None:
    """Save the bytes that a server sends, with a progress bar on a terminal.

    Raises
    ------
    requests.RequestException
        If another attempt may succeed.
    SimulationError
        If the server refuses the request, or redirects it to an insecure address.
    """
    with requests.Session() as session:
        session.mount("https://", _SystemTrustAdapter())
        with session.get(
            address,
            headers={"User-Agent": "fl-lowrank", "Accept-Encoding": "identity"},
            hooks={"response": _refuse_insecure_redirect},
            stream=True,
            timeout=_TIMEOUT_SECONDS,
        ) as response:
            _check_status(response)
            _save_content(response, path)


def _refuse_insecure_redirect(response: requests.Response, **_: object) -> None:
    """Allow a redirect only to HTTPS, or from HTTP to HTTP."""
    if response.is_redirect:
        target = urljoin(response.url, response.headers["Location"])
        if urlsplit(target).scheme not in ("https", urlsplit(response.url).scheme):
            response.close()
            msg = f"expected a redirect to HTTPS, found one to {target}"
            raise SimulationError(msg)


def _check_status(response: requests.Response) -> None:
    try:
        response.raise_for_status()
    except requests.HTTPError as error:
        if response.status_code >= 500 or response.status_code in _TEMPORARY_ERRORS:
            raise
        raise SimulationError(str(error)) from error


def _save_content(response: requests.Response, path: Path) -> None:
    # Some servers label an archive as encoded, but its checksum is that of the archive.
    response.raw.headers.discard("Content-Encoding")
    with (
        path.open("wb") as file,
        tqdm(
            total=response.raw.length_remaining,
            unit="B",
            unit_scale=True,
            disable=sys.stderr is None or not sys.stderr.isatty(),
        ) as progress,
    ):
        for chunk in response.iter_content(_CHUNK_BYTES):
            progress.update(file.write(chunk))
