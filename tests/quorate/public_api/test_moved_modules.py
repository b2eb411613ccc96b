"""Saved errors name their classes by modules that have moved since."""

from importlib.util import find_spec
from pathlib import Path

import pytest

import quorate
from quorate import JobView, StepRefused
from quorate.application.durable.exception_field_encoding import lookup_class, place_of
from quorate.application.durable.moved_modules import MOVED_MODULES
from quorate.application.durable.saved_errors import restore_error
from quorate.sensors import SensorTimeout
from quorate.tables import LoadRefused
from quorate.wire import outgoing

# What `encode_error` of 0.7.0 returns for `SensorTimeout("no file")` in the step "wait".
SAVED = (
    b'{"type":"SensorTimeout","message":"no file","place":"quorate.sensors:SensorTimeout","arg'
    b'uments":["no file"],"attributes":{"message":"no file","status":0},"step":"wait","bases":'
    b'["quorate.errors:NonRetryable","quorate.errors:QuorateError"]}'
)


def test_an_error_that_an_earlier_release_saved_has_its_class() -> None:
    error = restore_error(SAVED)
    assert (type(error), str(error)) == (SensorTimeout, "no file")


@pytest.mark.parametrize(
    ("place", "kind"),
    [
        ("quorate.durable.results:StepRefused", StepRefused),
        ("quorate.tables.errors:LoadRefused", LoadRefused),
        ("quorate.views:JobView", JobView),
    ],
)
def test_a_class_is_found_by_its_stored_and_its_current_name(place: str, kind: type) -> None:
    assert lookup_class(place) is kind
    assert lookup_class(place_of(kind)) is kind


def test_every_row_leads_to_a_module() -> None:
    """When a module moves again, its row must be updated."""
    root = Path(quorate.__file__).parents[1]
    paths = [root / module.replace(".", "/") for module in MOVED_MODULES.values()]
    assert [p for p in paths if not (p.is_dir() or p.with_suffix(".py").exists())] == []


def test_a_stored_name_cannot_be_imported() -> None:
    assert find_spec("quorate.views") is None


def test_the_errors_of_outgoing_requests_are_saved_under_their_public_module() -> None:
    """A worker of the last release has no `quorate.system`, and may replay such an error."""
    public = [getattr(outgoing, name) for name in outgoing.__all__]
    errors = [each for each in public if issubclass(each, Exception)]
    assert [each.__module__ for each in errors] == ["quorate.wire.outgoing"] * 4
