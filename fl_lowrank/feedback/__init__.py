"""Error-feedback methods, which compensate for compression error across rounds.

Each method keeps a state on the client, called ``memory`` in the API: a
``dict[str, Tensor]`` in the units of the update. For ``ef`` this is the residual, the
compression error that has not been sent yet. All functions are pure and never modify
their arguments. The sender calls ``begin``, ``prepare`` and ``settle``; the receiver
calls ``share`` and ``estimate``. In the table, ``u`` is the update, ``C`` the
compressor and ``N`` the total weight of the clients.

========  =========================  =========================  ==========  ==========
name      prepare(mem, u) sends      settle(mem, c, applied)    share(c)    estimate
========  =========================  =========================  ==========  ==========
plain     C(u)                       none                       none        mean c
ef        C(mem + u)                 mem + u - c                none        mean c
ef21      C(u - mem)                 mem + c                    c           S / N
ef21sgdm  C(v - mem), v mean of u    mem + c                    c           S / N
diana     C(u - mem)                 mem + a c                  a c         S/N + mean
efdiana   C(e + u - mem)             mem + a c, e = the rest    a c         S/N + mean
dasha     C(u - h - a (mem - h))     mem + c, h = u             c           S / N
========  =========================  =========================  ==========  ==========

``ef(precision=bfloat16)`` stores the residual in two bytes per entry, and
``ef(decay=0.95)`` lets it decay. ``ef(ahead=0.5)`` is step-ahead error feedback, which
`Feedback.fitted` makes the default for ``ef``: the sender adds half of its residual to
the model before training (`Feedback.begin`), and ``u`` is the update from that starting
point.

``c`` is what the receiver decodes from the message of the last `Feedback.prepare`. The
sender computes its next state (``settle``) only when it learns whether that message was
applied. After a lost message, the residual of ``ef`` is ``mem + u``, so the update is
sent later; ``h``, and the ``mem`` of the other methods, stay unchanged. ``share`` is
what the receiver adds to ``S``, the aggregated feedback state of all clients.
"""

from functools import lru_cache

from ..errors import SettingError, SpecError
from ..parsing.rules import read_rules
from ..parsing.syntax import Call, Parser
from ..schedules import Schedule
from .base import EF, Feedback, Plain, Tensors, check_pair
from .by_name import ByName
from .ef21 import EF21, EF21SGDM
from .ef_diana import EFDiana
from .variance import Dasha, Diana

#: All error-feedback methods, by their name in spec strings.
FEEDBACKS: dict[str, type[Feedback]] = {
    cls.name: cls for cls in (Plain, EF, EF21, EF21SGDM, Diana, EFDiana, Dasha)
}

__all__ = [
    "EF",
    "EF21",
    "EF21SGDM",
    "FEEDBACKS",
    "ByName",
    "Dasha",
    "Diana",
    "EFDiana",
    "Feedback",
    "Plain",
    "Tensors",
    "check_pair",
    "named",
]

_EXAMPLE = "ef21sgdm(momentum=0.1)"


@lru_cache
def named(text: str | None) -> Feedback:
    """Parse a spec string such as ``diana(rate=0.1)`` into an error-feedback method.

    ``None`` and ``"none"`` select `Plain`, which disables error feedback. Rules assign
    methods to arrays by name, with the same syntax as rules for ``uplink``.

    Raises
    ------
    SettingError
        If the method is unknown, or one of its settings is unknown or out of range.

    Examples
    --------
    >>> str(named("EF21-SGDM(momentum=10%)"))
    'ef21sgdm(momentum=0.1)'
    >>> str(named("control/*: plain; *: ef"))
    'control/*: plain; *: ef'
    """
    if text is None:
        return Plain()
    try:
        parser = Parser(text, FEEDBACKS, "feedback", _EXAMPLE, "feedback")
        trees = read_rules(parser, parser.call, "feedback")
    except SpecError as error:
        raise SettingError(str(error)) from error
    rules = tuple((pattern, _build_feedback(tree, text)) for pattern, tree in trees)
    return ByName(rules) if rules[0][0] else rules[0][1]


def _build_feedback(tree: object, text: str) -> Feedback:
    """Build the error-feedback method for one parsed call of a spec string."""
    if not isinstance(tree, Call) or any(
        isinstance(value, Schedule) for _, value in tree.settings
    ):
        msg = (
            f"feedback: expected numbers in {text[:80]!r}, found a schedule; "
            "error-feedback settings must stay constant during a run, so schedule "
            "the uplink instead"
        )
        raise SettingError(msg)
    return FEEDBACKS[tree.name](**dict(tree.settings))
