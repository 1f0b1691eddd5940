"""The rule by which all built-in datasets are found.

1. Look in the data folder: in the dataset's subfolder, and then at the top.
2. Look in the download cache, in the same way.
3. Download into the cache, unless a data folder is set.

Files and folders that cannot be read are skipped.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from ..errors import SimulationError
from .dataset import DATA_VARIABLE, data_folder
from .download import RemoteFile, cache_folder, download_file
from .reading import find_files, is_unreadable


@dataclass(frozen=True)
class Layout[Content]:
    """One way to store a dataset in a folder.

    Attributes
    ----------
    files : Sequence[Sequence[str]]
        The accepted names of each file, in lower case.
    read : Callable
        Reads the dataset from one path per file, or raises `SimulationError`.
    accepts_at_top : Callable
        Whether files outside the dataset's folders belong to this dataset. Their names
        do not tell if other datasets use the same ones.
    """

    files: Sequence[Sequence[str]]
    read: Callable[[Sequence[Path]], Content]
    accepts_at_top: Callable[[Sequence[Path]], bool] = lambda _: True


@dataclass(frozen=True)
class DatasetFiles[Content]:
    """Where the files of a dataset are stored and published.

    Attributes
    ----------
    name : str
        Name of the dataset in messages.
    subfolder : str
        The dataset's folder within the data folder and the cache.
    layouts : Sequence[Layout]
        The accepted layouts. The last one is that of the published files.
    list_remote_files : Callable
        Returns the published files. Called only if no copy is found.
    torchvision_folder : str
        The folder that torchvision creates for the dataset, if any.
    advice : str
        A last sentence for the error if the dataset is unavailable.
    """

    name: str
    subfolder: str
    layouts: Sequence[Layout[Content]]
    list_remote_files: Callable[[], Sequence[RemoteFile]]
    torchvision_folder: str = ""
    advice: str = ""

    def is_in_data_folder(self) -> bool:
        """Return whether the data folder has all files of the dataset."""
        root = data_folder()
        return root is not None and any(self._find_copies(root))

    def read(self) -> Content:
        """Read the dataset from the data folder or the cache, or download it.

        A damaged file is an error in the data folder, and is replaced in the cache.
        """
        root = data_folder()
        if root is not None and (read_copy := next(self._find_copies(root), None)):
            return read_copy()
        problems = []
        for read_copy in self._find_copies(cache_folder()):
            try:
                return read_copy()
            except SimulationError as error:
                problems.append(str(error).rstrip("."))
        if root is None:
            return self._download()
        problems += self._describe_unreadable_entries(root)
        problems += self._describe_incomplete_copies(root)
        details = f" ({'; '.join(problems)})" if problems else ""
        raise SimulationError(
            f"{self.name} not found in {root} or in the download cache{details}: "
            f"{self._describe_download(root)}, or unset {DATA_VARIABLE} to download "
            f"the dataset automatically. {self.advice}".rstrip()
        )

    def _list_folders(self, root: Path) -> list[Path]:
        own, inner = root / self.subfolder, self.torchvision_folder
        return [own, own / inner, root / inner, root] if inner else [own, root]

    def _find_copies(self, root: Path) -> Iterator[Callable[[], Content]]:
        """Yield a reading function for each complete copy, the preferred one first."""
        for folder in self._list_folders(root):
            for layout in self.layouts:
                found = [find_files(folder, names) for names in layout.files]
                if all(found):
                    paths = [matches[0] for matches in found]
                    if folder != root or layout.accepts_at_top(paths):
                        yield partial(layout.read, paths)

    def _describe_unreadable_entries(self, root: Path) -> Iterator[str]:
        names = [name for x in self.layouts for file in x.files for name in file]
        for folder in self._list_folders(root):
            for path in folder, *(folder / name for name in names):
                if is_unreadable(path):
                    yield f"{path} cannot be read"

    def _describe_incomplete_copies(self, root: Path) -> Iterator[str]:
        for folder in self._list_folders(root):
            for layout in self.layouts:
                missing = [x[0] for x in layout.files if not find_files(folder, x)]
                if 0 < len(missing) < len(layout.files):
                    yield f"{folder} has no {', '.join(missing)}"

    def _download(self) -> Content:
        folder, files = cache_folder() / self.subfolder, self.list_remote_files()
        try:
            for file in files:
                download_file(file, folder)
        except SimulationError as error:
            raise SimulationError(
                f"{self.name} could not be downloaded ({error}): try again, "
                f"{self._describe_download(cache_folder())}, or set {DATA_VARIABLE} to "
                f"a folder that has the dataset. {self.advice}".rstrip()
            ) from error
        return self.layouts[-1].read([folder / file.name for file in files])

    def _describe_download(self, root: Path) -> str:
        """Say how to download the files by hand."""
        first, *others = self.list_remote_files()
        text = f"save {first.addresses[0]} as {root / self.subfolder / first.name}"
        if others:
            text += f" (and likewise {', '.join(file.name for file in others)})"
        return text
