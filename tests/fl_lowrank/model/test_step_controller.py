"""The controller of the common step: asked bytes and errors are met, without swings."""

from __future__ import annotations

from itertools import pairwise

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank.compressors import F16, Waterfill
from fl_lowrank.model.codec import ModelCodec, layout_of
from fl_lowrank.model.encoding import Distortion
from fl_lowrank.model.step_controller import StepController, sizes_relative_to_target
from fl_lowrank.wire.manifest import Manifest
from fl_lowrank.wire.payloads import pack
from fl_lowrank.wire.requests import TRAIN, Request


def told(step: float = 0.0) -> Request:
    return Request(TRAIN, bytes(16), 0, (0, 0), 0, 0, 1.0, 0.0, overall=step)


def rounds(
    text: str, num_rounds: int, power: float = 1.7, room: float = 0.0
) -> list[tuple[float, float]]:
    """Let five clients send what a step leaves of their updates.

    Gives the size over the requested one, and the error, of each round's mean message.
    """
    steps, codec, found = StepController(), ModelCodec(text), []
    for _ in range(num_rounds):
        step = steps.next_request_options(codec)["overall"]
        sizes, errors = [], []
        for own in (0.3, 0.5, 0.8, 1.0, 1.2):
            used = step or own
            sizes.append((used / own) ** -power)
            errors.append(min(0.1 * (used / own) ** 2, 1.0))
            manifest = Manifest(overall=0.0 if step else own, nmse=errors[-1])
            steps.record_reply(told(step), manifest, sizes[-1], room)
        found.append((sum(sizes) / 5, sum(errors) / 5))
    return found


@pytest.mark.parametrize("power", [1.2, 2.0, 4.5])
def test_the_mean_size_is_the_asked_one(power: float) -> None:
    sizes = [size for size, _ in rounds("waterfill(ratio=0.1)", 100, power)]
    assert sum(sizes) / len(sizes) == pytest.approx(1.0, rel=0.05)
    for before, after in pairwise(sizes[3:]):
        assert 1 / 1.2 < after / before < 1.2


def test_errors_are_at_most_what_is_asked() -> None:
    """After four rounds, where those of the first one are five times too large."""
    found = rounds("waterfill(ratio=0.1, nmse=0.02)", 20)
    assert [error for _, error in found[4:]] == pytest.approx([0.02] * 16, rel=0.05)
    assert rounds("waterfill(nmse=0.02)", 20)[4:] == found[4:]
    found = rounds("waterfill(ratio=0.1, nmse=0.9)", 100)
    assert found == rounds("waterfill(ratio=0.1)", 100)


@pytest.mark.parametrize(("room", "size"), [(3.0, 3.0), (0.2, 0.99)])
def test_small_errors_take_no_more_than_the_most_bytes(
    room: float, size: float
) -> None:
    """Or than the requested ones, if these are more."""
    found = rounds("waterfill(ratio=0.1, nmse=0.001, most=1000)", 60, room=room)
    assert [s for s, _ in found[50:]] == pytest.approx([size] * 10, rel=0.05)


def test_one_client_does_not_set_the_step() -> None:
    """Neither by a step that it claims to have found, nor by a strange size."""
    steps, codec = StepController(), ModelCodec("waterfill(ratio=0.1)")
    for step in (1.0, 1.1, 1e300):
        steps.record_reply(told(), Manifest(overall=step, nmse=0.1), 1.0)
    assert steps.next_request_options(codec)["overall"] == pytest.approx(1.1, rel=0.01)
    for share in (1.0, 1.0, 1e9):
        steps.record_reply(told(1.1), Manifest(nmse=0.1), share)
    found = steps.next_request_options(codec)
    assert found["overall"] == pytest.approx(1.32)
    assert found["share"] < 1.2


def test_messages_that_say_nothing_of_the_step_are_left_out() -> None:
    steps = StepController()
    steps.record_reply(told(), Manifest(nmse=0.1), 1.0)
    steps.record_reply(told(1.0), Manifest(), 0.0)
    assert (
        steps.next_request_options(ModelCodec("waterfill(ratio=0.1)"))["overall"] == 0.0
    )


def test_codec_uses_the_step_of_the_server() -> None:
    codec = ModelCodec("*.bias: f16(); *: waterfill(ratio=0.1)")
    assert codec.searches
    layout = layout_of({"0.bias": torch.ones(3), "0.weight": torch.ones(3, 3)})
    assert [group.compressor for group in codec.groups(layout)] == codec.compressors
    for told in (Waterfill(overall=0.25), Waterfill(step=0.5)):
        codec = ModelCodec(str(codec), told=told)
        assert not codec.searches
        used = [group.compressor for group in codec.groups(layout)]
        assert used == [F16(), told]


@pytest.mark.parametrize("near", [0.3, 0.8, 1.6])
def test_a_message_keeps_near_a_size(near: float) -> None:
    draw = fll.rng.stream(5, "steady")
    update = {"w": draw.child("a").normal(200_000)}
    text = "waterfill(ratio=0.05, nmse=0.5)"
    codec = ModelCodec(text, told=Waterfill(overall=2.0), share=near)
    data, _ = codec.encode(update, {}, draw)
    found, _ = sizes_relative_to_target(ModelCodec(text), data, layout_of(update))
    assert 1 / 1.25 < found / near < 1.25


def test_a_step_that_nothing_reaches_gives_no_empty_message() -> None:
    """Whatever was larger has been sent, and the next message has room as well."""
    draw = fll.rng.stream(7, "short")
    x = draw.child("a").normal(2000).tanh()
    for asked in (100, 200, 400):
        payload, _ = Waterfill(overall=4.0, bytes=asked).encode(x, {}, draw)
        assert 1 / 1.25 < len(pack(payload)) / asked < 1.25


def test_large_headers_leave_room_for_the_update() -> None:
    """As of small models with many arrays that travel exactly."""
    codec, update = ModelCodec("waterfill(ratio=0.01)"), {"w": torch.ones(500)}
    data, _ = codec.encode(update, {}, fll.rng.stream(8))
    layout = layout_of(update)
    shares = [
        sizes_relative_to_target(codec, data, layout, n)[0] for n in (0, 100, 9999)
    ]
    assert shares[1:] == pytest.approx([shares[0] + 0.1, shares[0] + 0.25])


def test_where_sizes_are_missing_the_message_is_smaller() -> None:
    """The matrix takes 800 bytes by components, or 1,500 and more by entries."""
    draw = fll.rng.stream(6, "missing")
    x = draw.child("a").normal(80, 3) @ draw.child("b").normal(3, 250)
    x += 0.3 * draw.child("c").normal(80, 250)
    for asked, least in ((700, 700 / 1.2), (1000, 700), (2000, 2000 / 1.2)):
        for overall in (0.4, 0.6):
            payload, _ = Waterfill(overall=overall, bytes=asked).encode(x, {}, draw)
            assert least < len(pack(payload)) < 1.2 * asked


def test_message_reports_its_error() -> None:
    """That of `Waterfill` alone, for arrays that have not been zero."""
    draw = fll.rng.stream(3, "sent")
    update = {
        "0.weight": draw.child("a").normal(40, 50),
        "0.bias": 100.0 * draw.child("b").normal(40),
        "1.weight": torch.zeros(30, 40),
    }
    for text in ("waterfill(overall=0.8)", "*.bias: f16(); *: waterfill(overall=0.8)"):
        codec = ModelCodec(text)
        encoded = codec.encode(update, {}, draw)
        decoded = ModelCodec.decode(encoded[0], layout_of(update))
        own = ["0.weight"] if "f16" in text else ["0.weight", "0.bias"]
        x, y = (
            torch.cat([part[n].reshape(-1) for n in own]) for part in (update, decoded)
        )
        lost = float((x - y).norm() / x.norm()) ** 2
        assert encoded.measure_distortion().nmse == pytest.approx(lost, rel=0.01)
    assert (
        ModelCodec("f16()").encode(update, {}, draw).measure_distortion()
        == Distortion()
    )


def test_message_reports_the_step_that_was_searched_for() -> None:
    """Over the root mean square of what was sent, in records apart as in one.

    Beside numbers that are 1,000 times larger, small ones are not lost.
    """
    draw = fll.rng.stream(4, "found")
    update = {"w": draw.child("a").normal(40, 50)}
    update["control/w"] = 1000.0 * update["w"]
    for apart in ((), ("control/",)):
        text = "waterfill(nmse=0.1)"
        loss = (
            ModelCodec(text, apart=apart).encode(update, {}, draw).measure_distortion()
        )
        assert 0.05 < loss.nmse <= 0.1
        codec = ModelCodec(text, apart=apart, told=Waterfill(overall=loss.overall))
        encoded = codec.encode(update, {}, draw)
        assert encoded.measure_distortion().step == 0.0 < loss.step
        told = encoded.reconstruct(layout_of(update))
        for name, x in update.items():
            error = float((told[name] - x).norm() / x.norm()) ** 2
            assert error == pytest.approx(loss.nmse, rel=0.01)
