"""``--ray-address`` is checked before a run starts."""

import socket

import pytest

from simulations.errors import SimulationError
from simulations.runner.arguments import read_arguments


@pytest.mark.parametrize("address", ["auto", "ray://127.0.0.1:1", "127.0.0.1:99999"])
def test_a_malformed_address_is_rejected(address: str) -> None:
    with pytest.raises(SimulationError, match="expected HOST:PORT"):
        read_arguments(["--ray-address", address])


def test_an_address_without_a_cluster_is_rejected() -> None:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        arguments = ["--ray-address", f"127.0.0.1:{reserved.getsockname()[1]}"]
        with pytest.raises(SimulationError, match="ray start --head"):
            read_arguments(arguments)
        with pytest.raises(SimulationError, match="needs --engine flower"):
            read_arguments([*arguments, "--engine", "loopback"])
