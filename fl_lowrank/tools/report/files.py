"""Safe loading of tensors from untrusted files; no code in a file is executed."""

import importlib
import pickle
import re
import warnings
import zipfile
from argparse import Namespace
from collections.abc import Callable, Mapping
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import Any

import numpy as np
import torch
from numpy.lib.npyio import NpzFile
from torch import Tensor

from ...errors import InputError
from .arrays import Array, as_sent, is_array
from .checkpoints import arrays_in, model_in

# Objects that checkpoints commonly hold besides tensors: arguments, paths and NumPy
# values. They can be constructed without running code from the file.
_DTYPES = {type(np.dtype(code)) for code in np.typecodes["All"] if code != "O"}
_BUILDERS: list[Any] = [np.float64().__reduce__()[0], np.empty(0).__reduce__()[0]]
_SAFE_GLOBALS: list[Any] = [
    *(Namespace, np.ndarray, np.dtype, *_DTYPES),
    *((f, f"numpy.{core}.multiarray.{f.__name__}")
      for f in _BUILDERS for core in ("core", "_core")),
    *((path, f"{module}.{path.__name__.removeprefix('Pure')}")
      for path in (PurePosixPath, PureWindowsPath)
      for module in ("pathlib", "pathlib._local")),
]  # fmt: skip
#: The pickled magic number near the start of a file in PyTorch's old format.
_OLD_FORMAT = bytes.fromhex("8a0a6cfc9c46f9206aa85019")
_PICKLED_OBJECT = re.compile(r"GLOBAL (\S+)|got <class '(\S+)'>")


def read_tensors(path: str | Path) -> dict[str, Tensor]:
    """Read all tensors of a NumPy, PyTorch or safetensors file.

    Pickled objects are rejected (``allow_pickle=False``, ``weights_only=True``). Nested
    dictionaries and lists produce dotted names, and values that are not arrays are
    ignored. A single tensor is named after its file. See `as_sent` for complex, sparse
    and quantized tensors.

    Raises
    ------
    InputError
        If the file does not exist, holds no tensor, or cannot be read safely.
    """
    path = Path(path)
    found = _load(path)
    return _as_sent(path, arrays_in(found, path.stem), type(found).__name__)


def read_model(path: str | Path) -> tuple[dict[str, Tensor], dict[str, int]]:
    """Read the model from a file, which may be a full training checkpoint.

    Returns
    -------
    tuple of dict
        The model's tensors under their original names (see `read_tensors`), and the
        number of tensors in each ignored part of the file, such as the optimizer state.

    Raises
    ------
    InputError
        See `read_tensors`.
    """
    path = Path(path)
    found = _load(path)
    model, left = model_in(found, path.stem)
    rest = f"only {', '.join(left)}" if left else type(found).__name__
    return _as_sent(path, model, rest), left


def largest(
    tensors: Mapping[str, Tensor], key: str | None = None
) -> tuple[str, Tensor]:
    """Return name and value of the tensor ``key``, or of the largest float tensor.

    Raises
    ------
    InputError
        If there is no such tensor.
    """
    real = {name: t for name, t in tensors.items() if t.is_floating_point()}
    if key is None and real:
        key = max(real, key=lambda name: real[name].numel())
    if key not in real:
        names = ", ".join(list(real)[:20]) or "none"
        what = "a floating-point tensor" if key is None else f"the tensor {key!r}"
        msg = f"report: expected {what}; the file's floating-point tensors are: {names}"
        raise InputError(msg)
    return key, real[key]


def _as_sent(path: Path, arrays: Mapping[str, Array], rest: str) -> dict[str, Tensor]:
    if not arrays:
        msg = f"report: expected tensors in {str(path)!r}, found {rest}"
        raise InputError(msg)
    return {name: as_sent(name, x) for name, x in arrays.items()}


def _load(path: Path) -> object:
    try:
        return _READERS.get(path.suffix.lower(), _read_torch)(path)
    except InputError:
        raise
    except OSError as error:
        msg = f"report: cannot open {str(path)!r}: {error.strerror or error}"
        raise InputError(msg) from error
    except Exception as error:  # a corrupted file can raise any exception
        if _is_refused_format(path, error):
            msg = (
                f"report: cannot read {str(path)!r} safely: it has PyTorch's old "
                f"format, which PyTorch {torch.__version__} loads only by running its "
                "code. If you trust the file, convert it with "
                'torch.save(torch.load(path, weights_only=False), "model.pt")'
            )
            raise InputError(msg) from error
        msg = (
            f"report: cannot read {str(path)!r} safely: {_reason(error)}; save only "
            'the tensors, with torch.save(model.state_dict(), "model.pt") or '
            'numpy.savez("model.npz", **arrays)'
        )
        raise InputError(msg) from error


def _is_refused_format(path: Path, error: Exception) -> bool:
    """Return whether PyTorch has refused its old format, as it does from 2.16 on."""
    if not isinstance(error, pickle.UnpicklingError):
        return False
    with path.open("rb") as file:
        return _OLD_FORMAT in file.read(32) and not _PICKLED_OBJECT.search(str(error))


def _reason(error: Exception) -> str:
    """Summarize why loading a file failed."""
    text = str(error)
    if found := _PICKLED_OBJECT.search(text):
        return (
            f"it contains a pickled {found[1] or found[2]} object, which could "
            "execute code"
        )
    if "allow_pickle" in text:
        return "it holds pickled objects, which are not loaded"
    if "TorchScript" in text:
        return "it is a TorchScript archive"
    if isinstance(error, ValueError | TypeError | MemoryError | zipfile.BadZipFile):
        return text.strip().partition("\n")[0]
    return "it is corrupted, or not a NumPy, PyTorch or safetensors file"


def _read_npy(path: Path) -> object:
    with path.open("rb") as file:
        array = np.lib.format.read_array(file, allow_pickle=False)
    if not is_array(array):
        msg = f"it has the non-numeric dtype {array.dtype.name}"
        raise TypeError(msg)
    return array


def _read_npz(path: Path) -> object:
    with path.open("rb") as file, NpzFile(file) as archive:
        return dict(archive)


def _read_torch(path: Path) -> object:
    checked: Any = torch.sparse.check_sparse_tensor_invariants
    with (
        torch.serialization.safe_globals(_SAFE_GLOBALS),
        checked(True),
        warnings.catch_warnings(),
    ):
        warnings.simplefilter("ignore")  # PyTorch warns that sparse checks are slow
        found: object = torch.load(path, map_location="cpu", weights_only=True)
    return found


def _read_safetensors(path: Path) -> object:
    try:
        # An optional dependency, needed only here.
        library: Any = importlib.import_module("safetensors.torch")
    except ImportError:
        msg = (
            f"report: reading {str(path)!r} needs safetensors: pip install safetensors"
        )
        raise InputError(msg) from None
    return library.load_file(path)


#: Readers by file suffix; any other suffix is read as a PyTorch file.
_READERS: dict[str, Callable[[Path], object]] = {
    ".npy": _read_npy,
    ".npz": _read_npz,
    ".safetensors": _read_safetensors,
}
