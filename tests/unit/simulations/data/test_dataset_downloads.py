"""Downloads of datasets, from an HTTP server on the loopback address."""

import gzip
import hashlib
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from simulations.data import (
    DATASETS,
    download,
    fashion_mnist,
    libsvm,
    load_dataset,
    plays,
)
from simulations.data.dataset import DATA_VARIABLE, data_folder
from simulations.data.download import RemoteFile, cache_folder, download_file
from simulations.errors import SimulationError
from simulations.main import main
from simulations.papers.measured import Measured
from simulations.papers.studies import STUDIES
from simulations.papers.table import results_file
from tests.support.dataset_files import (
    PLAY,
    ROWS,
    build_cifar_archive,
    build_cifar_batches,
    build_idx_files,
    write_files,
)
from tests.support.platforms import posix_only

REAL_DATA = data_folder()
REAL_CHECKS = libsvm._MD5, libsvm._COUNTS, plays._MD5
IDX_FILES = build_idx_files([1, 2, 3])
FILES = {
    **dict.fromkeys(["mushrooms", "a9a", "w8a", "phishing"], ROWS),
    **IDX_FILES,
    **build_cifar_archive(10),
    **build_cifar_archive(100),
    "input.txt": PLAY,
}
#: For each dataset: the path of its first file in the cache, and its training samples.
EXPECTED = {
    "mushrooms": ("libsvm/mushrooms", 8),
    "phishing": ("libsvm/phishing", 8),
    "shakespeare": ("tinyshakespeare/input.txt", 22),
    "mnist": ("mnist/train-images-idx3-ubyte.gz", 3),
    "fashion-mnist": ("fashion-mnist/train-images-idx3-ubyte.gz", 3),
    "cifar10": ("cifar10/cifar-10-python.tar.gz", 10),
    "cifar100-16": ("cifar100/cifar-100-python.tar.gz", 2),
}


class Handler(BaseHTTPRequestHandler):
    """Sends the server's `files`, with the server's `fault` if one is set."""

    def do_GET(self):
        name, fault = self.path.removeprefix("/"), self.server.fault
        self.server.requested.add(name)
        with suppress(ConnectionError):  # the client may have given up
            if name not in self.server.files or fault == "missing":
                self.send_error(404, "Not \x1b[31mhere" + "!" * 5000)
                return
            content = self.server.files[name]
            if fault == "error page":
                content = b"<html>Please log in</html>\n"
            self.send_response(200)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            is_cut = fault in ("truncated", "stalled")
            self.wfile.write(content[:-2] if is_cut else content)
            if fault == "stalled":
                self.rfile.read()  # until the client gives up

    def log_message(self, *_):
        """Log nothing, since the tests read stderr."""


def redirect_datasets(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give every dataset that address, and the checksums of `FILES`."""
    from torchvision import datasets

    md5 = {name: hashlib.md5(content).hexdigest() for name, content in FILES.items()}
    monkeypatch.setattr(libsvm, "_ADDRESS", address)
    monkeypatch.setattr(libsvm, "_MD5", {name: md5[name] for name in libsvm._MD5})
    monkeypatch.setattr(libsvm, "_COUNTS", {"phishing": (10, 2)})
    monkeypatch.setattr(plays, "_ADDRESS", f"{address}input.txt")
    monkeypatch.setattr(plays, "_MD5", md5["input.txt"])
    for cifar in datasets.CIFAR10, datasets.CIFAR100:
        monkeypatch.setattr(cifar, "url", address + cifar.filename)
        monkeypatch.setattr(cifar, "tgz_md5", md5[cifar.filename])
    for mnist in datasets.MNIST, datasets.FashionMNIST:
        monkeypatch.setattr(mnist, "mirrors", [address])
        monkeypatch.setattr(mnist, "resources", [(x, md5[x]) for x in IDX_FILES])


@pytest.fixture(autouse=True)
def server(tmp_path, monkeypatch):
    """Serve all datasets to a machine with an empty cache and no data folder."""
    monkeypatch.delenv(DATA_VARIABLE, raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(download, "_NUM_RETRIES", 0)
    monkeypatch.chdir(tmp_path)
    load_dataset.cache_clear()
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.files, server.fault, server.requested = dict(FILES), None, set()
        server.address = f"http://127.0.0.1:{server.server_port}/"
        redirect_datasets(server.address, monkeypatch)
        threading.Thread(target=server.serve_forever, args=[0.005]).start()
        yield server
        server.shutdown()
    load_dataset.cache_clear()


def list_cached_files() -> set[str]:
    return {path.name for path in cache_folder().rglob("*") if path.is_file()}


@pytest.mark.parametrize("name", EXPECTED)
def test_a_dataset_is_downloaded_once_and_only_without_a_data_folder(
    name, server, monkeypatch
):
    path, num_samples = EXPECTED[name]
    monkeypatch.setenv(DATA_VARIABLE, "data")
    with pytest.raises(SimulationError, match=f"not found.*{server.address}") as caught:
        DATASETS[name]()
    assert str(data_folder() / path) in str(caught.value)
    assert not server.requested

    monkeypatch.delenv(DATA_VARIABLE)
    data = DATASETS[name]()
    assert len(data.train_y) == num_samples
    files = set(IDX_FILES) if "mnist" in name else {path.partition("/")[2]}
    assert list_cached_files() == server.requested == files

    server.requested.clear()
    for folder in "", "data":
        monkeypatch.setenv(DATA_VARIABLE, folder)
        assert DATASETS[name]().compute_hash() == data.compute_hash()
    assert not server.requested


@pytest.mark.parametrize("fault", ["missing", "truncated", "error page"])
@pytest.mark.parametrize("name", EXPECTED)
def test_a_failed_download_leaves_nothing_and_says_what_to_do(name, fault, server):
    path = cache_folder() / EXPECTED[name][0]
    server.fault = fault
    with pytest.raises(SimulationError, match="could not be downloaded") as caught:
        DATASETS[name]()
    message = str(caught.value)
    assert f"save {server.address}{path.name} as {path}" in message
    assert DATA_VARIABLE in message
    reasons = {"missing": "404", "truncated": "IncompleteRead"}
    assert reasons.get(fault, "expected") in message
    assert message.isprintable()
    assert len(message) < 1000
    assert not list_cached_files()
    write_files(path.parent, FILES)
    assert len(DATASETS[name]().train_y) == EXPECTED[name][1]


def test_a_stalled_download_times_out(server, monkeypatch):
    monkeypatch.setattr("simulations.data.transfer._TIMEOUT_SECONDS", 0.02)
    server.fault = "stalled"
    with pytest.raises(SimulationError, match="timed out"):
        DATASETS["a9a"]()
    assert not list_cached_files()
    assert socket.getdefaulttimeout() is None


def test_a_cache_that_cannot_be_written_is_reported():
    cache_folder().write_text("not a folder")
    with pytest.raises(SimulationError, match="could not be downloaded"):
        DATASETS["a9a"]()


def test_every_row_of_phishing_is_checked(server):
    for content, reason in {
        ROWS.partition(b"\n")[2]: "expected 10 rows, found 9",
        ROWS * 2: "expected 10 rows, found 20",
        ROWS.replace(b" 40:0.25", b"", 1): "expected 2 entries in row 2, found 1",
        ROWS.replace(b"40:", b"69:"): "expected 68 columns",
        b"3" + ROWS[1:]: "expected one of two labels",
    }.items():
        server.files["phishing"] = content
        with pytest.raises(SimulationError, match=reason):
            DATASETS["phishing"]()
        assert not list_cached_files()


@posix_only("creating a link needs a privilege on Windows")
def test_an_unreadable_link_in_the_cache_is_replaced():
    (cache_folder() / "libsvm").mkdir(parents=True)
    (cache_folder() / "libsvm" / "a9a").symlink_to("x" * 300)
    assert len(DATASETS["a9a"]().train_y) == 8


@pytest.mark.parametrize("name", EXPECTED)
def test_only_a_damaged_file_of_the_cache_is_downloaded_again(name, server):
    expected = DATASETS[name]().compute_hash()
    path = cache_folder() / EXPECTED[name][0]
    path.write_bytes(path.read_bytes()[:20])
    server.requested.clear()
    assert DATASETS[name]().compute_hash() == expected
    assert server.requested == {path.name}


def test_a_damaged_download_of_an_earlier_release_is_replaced_once(server):
    batches = build_cifar_batches(100) | {"test": b""}
    write_files(cache_folder() / "cifar-100-python", batches)
    for server.fault in None, "missing":
        assert DATASETS["cifar100"]().test_y.tolist() == [1, 9]


def test_the_next_mirror_is_tried(server):
    file = RemoteFile([f"{server.address}gone/a9a", f"{server.address}a9a"])
    download_file(file, cache_folder())
    assert (cache_folder() / "a9a").read_bytes() == ROWS


def test_an_https_mirror_has_no_fallback_to_http(monkeypatch):
    mirrors = ["https://127.0.0.1/a/", "http://127.0.0.1/b/", "https://127.0.0.1/c/"]
    monkeypatch.setattr("torchvision.datasets.MNIST.mirrors", mirrors)
    file, *_ = fashion_mnist._list_remote_files("MNIST")
    assert file.addresses == [mirror + file.name for mirror in mirrors[::2]]


def test_simultaneous_downloads_have_their_own_names_until_checked(server):
    seen = set()
    barrier = threading.Barrier(3, lambda: seen.update(list_cached_files()), timeout=60)
    file = RemoteFile([f"{server.address}a9a"], check=lambda _: barrier.wait())
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(download_file, [file] * 3, [cache_folder()] * 3))
    assert len(seen - {"a9a"}) == len(seen) == 3
    assert list_cached_files() == {"a9a"}


@pytest.mark.parametrize(
    ("command", "requested"),
    [
        ("papers importance", ["mushrooms", "a9a", "w8a", "phishing"]),
        (
            "papers importance --short",
            ["mushrooms", "a9a", "w8a", "phishing", "cifar-10-python.tar.gz"],
        ),
        ("papers federated", [*IDX_FILES, "cifar-10-python.tar.gz"]),
        ("papers low-rank --full", [*IDX_FILES, "cifar-10-python.tar.gz"]),
        ("papers consensus --short", ["cifar-100-python.tar.gz"]),
        ("decentralised --dataset a9a --model mlp", ["a9a"]),
        ("moments --dataset shakespeare", ["input.txt"]),
        ("lossy", ["mushrooms"]),
        ("--engine loopback --model mlp --dataset w8a", ["w8a"]),
    ],
)
def test_commands_download_their_datasets_before_the_first_run(
    command, requested, server, tmp_path, capsys
):
    del server.files[requested[-1]]
    assert main(command.split()) == 1
    assert capsys.readouterr().err.count("could not be downloaded") == 1
    assert server.requested == set(requested)
    assert not (tmp_path / "runs").exists()


def test_measured_settings_need_no_download(server, tmp_path):
    assert main(["papers"]) == 0
    measured = Measured(results_file(tmp_path, "federated"))
    for key in STUDIES["federated"].settings(False):
        if key.startswith("Fashion-MNIST"):
            measured.add(key, lambda: {"accuracy": [80.0]})
    server.fault = "missing"
    assert main(["papers", "federated", "--out", str(tmp_path)]) == 1
    assert server.requested == {"cifar-10-python.tar.gz"}


@pytest.mark.skipif(REAL_DATA is None, reason=f"{DATA_VARIABLE} names no data folder")
@pytest.mark.parametrize("name", ["mushrooms", "a9a", "w8a", "phishing", "shakespeare"])
def test_the_real_files_pass_their_checks(name, server, monkeypatch):
    libsvm_md5, counts, text_md5 = REAL_CHECKS
    monkeypatch.setattr(libsvm, "_MD5", libsvm_md5)
    monkeypatch.setattr(libsvm, "_COUNTS", counts)
    monkeypatch.setattr(plays, "_MD5", text_md5)
    if name == "shakespeare":
        path = REAL_DATA / "tinyshakespeare" / "input.txt"
        server.files = {path.name: path.read_bytes()}
    else:
        path = REAL_DATA / "libsvm" / f"{name}.txt.gz"
        server.files = {name: gzip.decompress(path.read_bytes())}
    downloaded = DATASETS[name]()
    monkeypatch.setenv(DATA_VARIABLE, str(REAL_DATA))
    assert downloaded.compute_hash() == DATASETS[name]().compute_hash()
