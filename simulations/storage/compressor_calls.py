"""The arguments of a run's compressors, with the defaults that spec strings omit."""

from annotationlib import Format
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from inspect import signature
from typing import Any

from fl_lowrank.compressors.registry import CLASSES
from fl_lowrank.errors import SpecError
from fl_lowrank.parsing.rules import trees_of
from fl_lowrank.parsing.syntax import Call, Chain
from fl_lowrank.types import format_setting

_SPEC_KEYS = ("uplink", "downlink")


@dataclass(frozen=True)
class CompressorCall:
    """One compressor in a spec string.

    Attributes
    ----------
    name : str
        The compressor's name.
    arguments : dict of str to str
        The value of each argument that is not None, as a spec string would have it.
    given : list of str
        The arguments that the spec string names; the others had their defaults.
    """

    name: str
    arguments: dict[str, str]
    given: list[str]

    def __str__(self) -> str:
        return self.format(())

    def format(self, added: Collection[str]) -> str:
        """Return the spec string with the given arguments, and the `added` ones."""
        keys = (key for key in self.arguments if key in self.given or key in added)
        return f"{self.name}({', '.join(f'{k}={self.arguments[k]}' for k in keys)})"


def list_calls(run_config: Mapping[str, Any]) -> list[CompressorCall]:
    """List the compressors that the uplink and the downlink name, outermost first."""
    trees: list[object] = []
    for spec in (run_config[key] for key in _SPEC_KEYS if key in run_config):
        with suppress(SpecError):  # such as "auto"
            trees += [tree for _, tree in trees_of(spec)]
    calls = []
    while trees:
        tree = trees.pop()
        if isinstance(tree, Chain):
            trees += tree.first, tree.rest
        elif isinstance(tree, Call):
            calls.append(_add_defaults(tree))
            trees += [value for _, value in tree.settings]
    return calls


def _add_defaults(call: Call) -> CompressorCall:
    given = dict(call.settings)
    declared = signature(CLASSES[call.name], annotation_format=Format.FORWARDREF)
    arguments = {
        key: format_setting(given.get(key, parameter.default))
        for key, parameter in declared.parameters.items()
        if key in given or parameter.default is not None
    }
    return CompressorCall(call.name, arguments, list(given))
