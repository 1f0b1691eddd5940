"""Parse topology strings such as ``cycle:4``."""

import os
import re
from collections.abc import Callable
from operator import index

import networkx as nx

from fl_lowrank.errors import SettingError
from fl_lowrank.parsing import names
from fl_lowrank.parsing.characters import normalize_characters, unquoted
from fl_lowrank.parsing.numbers import parse_int_or_float, parse_number_list
from fl_lowrank.research import topology
from fl_lowrank.research.topology import Topology

from ..errors import SimulationError, choose
from .edges import read_edges, shortened


def _small_world(n: int, degree: int, probability: float, seed: int = 0) -> Topology:
    return topology.small_world(index(n), index(degree), probability, index(seed))


def _with_int_arguments(make: Callable[..., Topology]) -> Callable[..., Topology]:
    return lambda *given: make(*map(index, given))


#: The numbers after the colon are the arguments of a constructor, such as
#: `topology.torus`.
GRAPHS: dict[str, Callable[..., Topology]] = {
    "cycle": _with_int_arguments(lambda nodes, *chords: topology.cycle(nodes, chords)),
    "torus": _with_int_arguments(topology.torus),
    "complete": _with_int_arguments(topology.complete),
    "star": _with_int_arguments(topology.star),
    "exponential": _with_int_arguments(topology.exponential),
    "margulis": _with_int_arguments(topology.margulis),
    "chordal-cycle": _with_int_arguments(topology.chordal_cycle),
    "random-regular": _with_int_arguments(
        lambda nodes, degree, seed=0: topology.random_regular(nodes, degree, seed)
    ),
    "random": _with_int_arguments(
        lambda nodes, edges, seed=0: topology.random_edges(nodes, edges, seed)
    ),
    "small-world": _small_world,
}
EXAMPLES = (
    "cycle:4, cycle:50,7,15 (with chords), torus:6x6, complete:36, star:9, "
    "exponential:16, margulis:5 (25 vertices), chordal-cycle:23, random-regular:25,4,1 "
    "(vertices, degree, seed), random:12,26,22 (vertices, edges, seed), "
    "small-world:30,4,0.2,0, edges:0-1,1-2,2-0, edges:FILE"
)


def read_graph(text: str) -> Topology:
    """Build the topology that a string describes.

    The string is a name in `GRAPHS` followed by numbers, ``edges:`` followed by an edge
    list, or the path of a file with an edge list.
    """
    given = unquoted(normalize_characters(text))
    name, *rest = re.split(r"[:=(]|\s(?=\d)", given, maxsplit=1)
    numbers = "".join(rest)
    if numbers.count(")") > numbers.count("("):
        numbers = numbers.rstrip(") ")
    try:
        is_file = os.path.isfile(given)
        if names.normalize_name(name) == "edges" or is_file:
            return topology.from_edges(read_edges(given if is_file else numbers))
        make = choose(GRAPHS, name, "topology")
        return make(*parse_number_list(numbers, _number))
    except (ValueError, TypeError, nx.NetworkXException) as error:
        reason = (
            str(error)
            if isinstance(error, SettingError)
            else "invalid format or arguments"
        )
        raise SimulationError(
            f"--topology {shortened(text)}: {reason}; examples: {EXAMPLES}."
        ) from error


def _number(text: str) -> float:
    number = parse_int_or_float(text)
    return int(number) if float(number).is_integer() else number
