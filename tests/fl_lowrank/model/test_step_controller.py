"""Tests that the shared quantization step meets size and error targets smoothly."""

from __future__ import annotations

from itertools import pairwise

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank.compressors import F16, Waterfill
from fl_lowrank.model.codec import ModelCodec, layout_of
from fl_lowrank.model.reading import split_update
from fl_lowrank.model.step_controller import (
    SizeTarget,
    StepController,
    sizes_relative_to_target,
)
from fl_lowrank.model.writing import Distortion
from fl_lowrank.wire.manifest import Manifest
from fl_lowrank.wire.payloads import pack
from fl_lowrank.wire.requests import TRAIN, Request


def make_request(step: float = 0.0) -> Request:
    return Request(TRAIN, bytes(16), 0, (0, 0), 0, 0, 1.0, 0.0, relative_step=step)


def simulate(
    spec: str, num_rounds: int, power: float = 1.7, room: float = 0.0
) -> list[tuple[float, float]]:
    """Simulate five clients whose message size and error depend on the step.

    Returns the mean size relative to the target, and the mean error, of each round.
    """
    controller, codec, history = StepController(), ModelCodec(spec), []
    for _ in range(num_rounds):
        step = controller.next_request_options(codec)["relative_step"]
        sizes, errors = [], []
        for client_step in (0.3, 0.5, 0.8, 1.0, 1.2):
            used = step or client_step
            sizes.append((used / client_step) ** -power)
            errors.append(min(0.1 * (used / client_step) ** 2, 1.0))
            manifest = Manifest(overall=0.0 if step else client_step, nmse=errors[-1])
            controller.record_reply(make_request(step), manifest, sizes[-1], room)
        history.append((sum(sizes) / 5, sum(errors) / 5))
    return history


@pytest.mark.parametrize("power", [1.2, 2.0, 4.5])
def test_mean_size_meets_the_target_without_oscillating(power: float) -> None:
    sizes = [size for size, _ in simulate("waterfill(ratio=0.1)", 100, power)]
    assert sum(sizes) / len(sizes) == pytest.approx(1.0, rel=0.05)
    for before, after in pairwise(sizes[3:]):
        assert 1 / 1.2 < after / before < 1.2


def test_error_target_is_met() -> None:
    """The error starts at five times the target, and reaches it after four rounds."""
    found = simulate("waterfill(ratio=0.1, nmse=0.02)", 20)
    assert [error for _, error in found[4:]] == pytest.approx([0.02] * 16, rel=0.05)
    assert simulate("waterfill(nmse=0.02)", 20)[4:] == found[4:]
    found = simulate("waterfill(ratio=0.1, nmse=0.9)", 100)
    assert found[-1] == pytest.approx(simulate("waterfill(ratio=0.1)", 100)[-1], 0.01)


def test_later_rounds_do_not_repay_what_an_error_target_has_cost() -> None:
    controller = StepController()
    codec = ModelCodec("waterfill(ratio=0.1, nmse=0.1)")
    for size, nmse in [(3.0, 0.1)] * 5 + [(1.0, 0.01)]:
        controller.record_reply(make_request(1.0), Manifest(nmse=nmse), size)
        options = controller.next_request_options(codec)
    assert options == pytest.approx({"relative_step": 1.0, "size_factor": 0.99}, 0.01)


@pytest.mark.parametrize(("room", "size"), [(3.0, 3.0), (0.2, 0.99)])
def test_most_caps_the_size_needed_for_an_error_target(
    room: float, size: float
) -> None:
    """If the size target is larger than ``most``, the size target is the cap."""
    found = simulate("waterfill(ratio=0.1, nmse=0.001, most=1000)", 60, room=room)
    assert [s for s, _ in found[50:]] == pytest.approx([size] * 10, rel=0.05)


def test_one_outlier_client_cannot_set_the_step() -> None:
    """Neither an extreme reported step nor an extreme size moves the step far."""
    controller, codec = StepController(), ModelCodec("waterfill(ratio=0.1)")
    for step in (1.0, 1.1, 1e300):
        controller.record_reply(make_request(), Manifest(overall=step, nmse=0.1), 1.0)
    assert controller.next_request_options(codec)["relative_step"] == pytest.approx(
        1.1, rel=0.01
    )
    for share in (1.0, 1.0, 1e9):
        controller.record_reply(make_request(1.1), Manifest(nmse=0.1), share)
    found = controller.next_request_options(codec)
    assert found["relative_step"] == pytest.approx(1.32)
    assert found["size_factor"] < 1.2


def test_a_late_reply_counts_with_the_target_of_its_own_request() -> None:
    """Both replies have taken 80 kB, and have met the error target."""
    controller = StepController()
    for asked in 10_000, 40_000:
        target, manifest = SizeTarget(asked, (1e6,)), Manifest(nmse=0.1)
        controller.record_reply(make_request(1.0), manifest, 8e4 / asked, 0.0, target)
    codec = ModelCodec("waterfill(ratio=0.02, nmse=0.1)")
    expected = {"relative_step": 1.0, "size_factor": 4.0}
    assert controller.next_request_options(codec) == pytest.approx(expected)

    # Without a reply, the options hold only as long as the target does.
    assert controller.next_request_options(codec) == pytest.approx(expected)
    codec = ModelCodec("waterfill(ratio=0.04, nmse=0.1)")
    assert not any(controller.next_request_options(codec).values())


def test_the_balance_keeps_its_bytes_when_the_size_target_changes() -> None:
    controller = StepController(balance=0.5, target=SizeTarget(10_000, (1e6,)))
    controller.next_request_options(ModelCodec("waterfill(ratio=0.04)"))
    assert controller.balance * 40_000 == pytest.approx(5_000)


def test_uninformative_replies_are_ignored() -> None:
    controller = StepController()
    controller.record_reply(make_request(), Manifest(nmse=0.1), 1.0)
    controller.record_reply(make_request(1.0), Manifest(), 0.0)
    assert (
        controller.next_request_options(ModelCodec("waterfill(ratio=0.1)"))[
            "relative_step"
        ]
        == 0.0
    )


def test_codec_uses_the_step_of_the_server() -> None:
    codec = ModelCodec("*.bias: f16(); *: waterfill(ratio=0.1)")
    assert codec.searches
    layout = layout_of({"0.bias": torch.ones(3), "0.weight": torch.ones(3, 3)})
    assert [group.compressor for group in codec.groups(layout)] == codec.compressors
    for make_request in (Waterfill(overall=0.25), Waterfill(step=0.5)):
        codec = ModelCodec(str(codec), told=make_request)
        assert not codec.searches
        used = [group.compressor for group in codec.groups(layout)]
        assert used == [F16(), make_request]


@pytest.mark.parametrize("share", [0.3, 0.8, 1.6])
def test_message_size_stays_near_the_requested_share(share: float) -> None:
    draws = fll.rng.stream(5, "steady")
    update = {"w": draws.child("a").normal(200_000)}
    spec = "waterfill(ratio=0.05, nmse=0.5)"
    codec = ModelCodec(spec, told=Waterfill(overall=2.0), share=share)
    data, _ = codec.encode(update, {}, draws)
    found, *_ = sizes_relative_to_target(
        ModelCodec(spec), split_update(data, layout_of(update))
    )
    assert 1 / 1.25 < found / share < 1.25


def test_step_above_all_values_still_fills_the_budget() -> None:
    """The large entries may all have been sent already, but bytes are available."""
    draws = fll.rng.stream(7, "short")
    x = draws.child("a").normal(2000).tanh()
    for target in (100, 200, 400):
        payload, _ = Waterfill(overall=4.0, bytes=target).encode(x, {}, draws)
        assert 1 / 1.25 < len(pack(payload)) / target < 1.25


def test_large_headers_leave_room_for_the_update() -> None:
    """Small models with many exact arrays have relatively large headers."""
    codec, update = ModelCodec("waterfill(ratio=0.01)"), {"w": torch.ones(500)}
    data, _ = codec.encode(update, {}, fll.rng.stream(8))
    layout = layout_of(update)
    shares = [
        sizes_relative_to_target(codec, split_update(data, layout), n)[0]
        for n in (0, 100, 9999)
    ]
    assert shares[1:] == pytest.approx([shares[0] + 0.1, shares[0] + 0.25])


def test_unreachable_target_size_yields_a_smaller_message() -> None:
    """The matrix takes 800 bytes as low-rank factors, or at least 1,500 as entries."""
    draws = fll.rng.stream(6, "missing")
    x = draws.child("a").normal(80, 3) @ draws.child("b").normal(3, 250)
    x += 0.3 * draws.child("c").normal(80, 250)
    for target, least in ((700, 700 / 1.2), (1000, 700), (2000, 2000 / 1.2)):
        for overall in (0.4, 0.6):
            payload, _ = Waterfill(overall=overall, bytes=target).encode(x, {}, draws)
            assert least < len(pack(payload)) < 1.2 * target


def test_message_reports_its_error() -> None:
    """The error covers only nonzero arrays that `Waterfill` encodes."""
    draws = fll.rng.stream(3, "sent")
    update = {
        "0.weight": draws.child("a").normal(40, 50),
        "0.bias": 100.0 * draws.child("b").normal(40),
        "1.weight": torch.zeros(30, 40),
    }
    for spec in ("waterfill(overall=0.8)", "*.bias: f16(); *: waterfill(overall=0.8)"):
        codec = ModelCodec(spec)
        encoded = codec.encode(update, {}, draws)
        decoded = ModelCodec.decode(encoded[0], layout_of(update))
        names = ["0.weight"] if "f16" in spec else ["0.weight", "0.bias"]
        x, y = (
            torch.cat([part[n].reshape(-1) for n in names])
            for part in (update, decoded)
        )
        nmse = float((x - y).norm() / x.norm()) ** 2
        assert encoded.measure_distortion().nmse == pytest.approx(nmse, rel=0.01)
    assert (
        ModelCodec("f16()").encode(update, {}, draws).measure_distortion()
        == Distortion()
    )


def test_message_reports_the_step_found_by_the_search() -> None:
    """The step is relative to the RMS of the update, with or without ``apart``.

    Small values survive next to values that are 1,000 times larger.
    """
    draws = fll.rng.stream(4, "found")
    update = {"w": draws.child("a").normal(40, 50)}
    update["control/w"] = 1000.0 * update["w"]
    for apart in ((), ("control/",)):
        spec = "waterfill(nmse=0.1)"
        distortion = (
            ModelCodec(spec, apart=apart).encode(update, {}, draws).measure_distortion()
        )
        assert 0.05 < distortion.nmse <= 0.1
        codec = ModelCodec(
            spec, apart=apart, told=Waterfill(overall=distortion.overall)
        )
        encoded = codec.encode(update, {}, draws)
        assert encoded.measure_distortion().step == 0.0 < distortion.step
        make_request = encoded.reconstruct(layout_of(update))
        for name, x in update.items():
            error = float((make_request[name] - x).norm() / x.norm()) ** 2
            assert error == pytest.approx(distortion.nmse, rel=0.01)


def test_the_controllers_of_earlier_releases_are_restored() -> None:
    assert StepController.from_state_dict(None) == StepController()
    absolute = StepController.from_state_dict({"value": 0.3, "due": -1.5})
    assert absolute == StepController(balance=-1.5)
    early = {"value": 0.3, "due": 1.0, "share": 0.9, "found": [], "is_earlier": True}
    assert StepController.from_state_dict(early) == StepController(0.3, 1.0, 0.9)
