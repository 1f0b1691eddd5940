"""The device on which a process trains, and why a GPU cannot be used."""

import os
import re
import shutil
import warnings
from collections.abc import Iterable

import torch

DEVICES = ("auto", "cpu", "cuda")
VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"
VISIBLE_AMD_GPUS = "HIP_VISIBLE_DEVICES"
#: The runner finds these words in a failed run's error, and names its own flag.
OUT_OF_MEMORY = "ran out of GPU memory"
NO_GPU = "PyTorch finds no GPU"


def find_cuda_problem(index: int = 0) -> str | None:
    """Run a small kernel on a GPU; return in one line why that fails, if it does.

    PyTorch lists a GPU even if the driver is too old, or if this build of PyTorch has
    no kernels for it.

    Raises
    ------
    torch.OutOfMemoryError
        If the GPU works, but other processes have filled it.
    """
    if not torch.cuda.device_count():
        is_hidden = _read_visible_gpus() in ("", "-1")
        if is_hidden or torch.version.cuda or not shutil.which("nvidia-smi"):
            return NO_GPU
        return "this PyTorch is built without CUDA; install a CUDA build of PyTorch"
    try:
        with warnings.catch_warnings(action="ignore"):  # the error says the same
            x = torch.ones(8, 8, device=f"cuda:{index}")
            float((x @ x).sum())
    except (AssertionError, RuntimeError) as error:
        if is_out_of_memory(error):
            raise torch.OutOfMemoryError(str(error)) from error
        return _explain_failure(error)
    return None


def _explain_failure(error: Exception) -> str:
    reason = str(error).strip().partition("\n")[0].partition(". ")[0].rstrip(".")
    remedy = (
        f"install an NVIDIA driver for CUDA {torch.version.cuda}, or a build of "
        "PyTorch for the CUDA version that nvidia-smi shows"
    )
    if "no kernel image" in reason:
        remedy = "install a build of PyTorch that supports this GPU's architecture"
    elif "busy or unavailable" in reason or "exclusive" in reason:
        remedy = (
            "a GPU in exclusive mode serves only one process, so end any other process "
            "on it and use --engine loopback --num-jobs 1, or have an administrator "
            "run `nvidia-smi --compute-mode=DEFAULT`"
        )
    return f"the GPU is unusable ({reason}); {remedy}"


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an error of PyTorch or its CUDA libraries means a full GPU."""
    text = str(error)
    is_of_cuda = "CUDA error: out of memory" in text or "STATUS_ALLOC_FAILED" in text
    return is_of_cuda or isinstance(error, torch.OutOfMemoryError)


def is_memory_error(error: BaseException) -> bool:
    """Return whether an error means that the RAM or a GPU is full."""
    has_words = re.search("DefaultCPUAllocator|out of memory|bad_alloc", str(error))
    return bool(has_words) or isinstance(error, MemoryError) or is_out_of_memory(error)


def is_device_error(error: BaseException, device: torch.device) -> bool:
    """Return whether a computation on a device has failed because of that device.

    Errors about dtypes also name the device in use, so only the other one counts.
    """
    other = "cuda|nvidia|'CPU' backend" if device.type == "cpu" else r"\bcpu\b"
    pattern = f"same device|CUDA error|cuDNN error|{other}"
    is_of_torch = isinstance(error, RuntimeError | AssertionError | TypeError)
    return is_of_torch and re.search(pattern, str(error), re.IGNORECASE) is not None


def choose_gpu_variable() -> str:
    """Return the environment variable that selects the GPUs of this machine."""
    if torch.version.hip:
        return VISIBLE_AMD_GPUS
    if VISIBLE_AMD_GPUS in os.environ and not shutil.which("nvidia-smi"):
        return VISIBLE_AMD_GPUS  # Ray reads it with any build of PyTorch
    return VISIBLE_GPUS


def _read_visible_gpus() -> str | None:
    """Return the user's list of GPUs; AMD's runtime falls back to CUDA's variable."""
    return os.environ.get(choose_gpu_variable(), os.environ.get(VISIBLE_GPUS))


def set_visible_gpus(names: Iterable[str]) -> None:
    """Hide all other GPUs from the processes that have not used a GPU yet."""
    # Without a system ROCm, Ray assigns AMD's GPUs through CUDA's variable, which HIP's
    # would override. Ray and PyTorch need HIP's only to select from ROCR's list.
    variable = VISIBLE_GPUS
    if "ROCR_VISIBLE_DEVICES" in os.environ:
        variable = choose_gpu_variable()
    os.environ.pop(VISIBLE_GPUS, None)
    os.environ.pop(VISIBLE_AMD_GPUS, None)
    os.environ[variable] = ",".join(names)


def list_visible_gpus(count: int) -> list[str]:
    """Return the name of each of this process's GPUs, for `set_visible_gpus`."""
    listed = _read_visible_gpus()
    names = listed.split(",")[:count] if listed else range(count)
    return [str(name).strip() for name in names]


def describe_device(device: torch.device) -> str:
    """Name a device. A GPU has the machine's index, since each client sees only one."""
    if device.type != "cuda":
        return device.type
    index = device.index or 0
    name = list_visible_gpus(index + 1)[index]
    return f"cuda:{name} ({torch.cuda.get_device_name(index)})"
