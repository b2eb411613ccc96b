"""Checks that no screen of the dashboard bypasses the parts that all screens share."""

import re

import pytest
from dashboard_actions import CASES, dashboard_routes
from dashboard_rivals import RIVALS, UNRIVALLED

from cluster.api.dashboard.static_pages import STATIC
from cluster.api.http.route_table import TABLE
from quorate.wire.durable_values import DECISIONS, REFUSED_RESULT

LIBRARIES = {"preact.js", "hooks.js", "htm.js", "lossless-json.js"}
API_IMPORT = r'import \{{[^}}]*\b{}\b[^}}]*\}} from "./api.js"'
# For each pattern: the only scripts that may have it, and a line that it must find.
RESERVED = {
    r"\b(fetch\(|XMLHttpRequest|EventSource|WebSocket|sendBeacon)": ({"api.js"}, "fetch(path)"),
    r"\bJSON\.\w|\.json\(": (set(), "JSON.parse(text)"),
    r"lossless-json\.js": ({"json.js"}, 'import { parse } from "./lossless-json.js"'),
    r"<(input|select|textarea)\b|contenteditable": ({"fields.js", "controls.js"}, "<input />"),
    r"<form\b": ({"actions.js", "controls.js"}, "<form>"),
    r'<dialog\b|type="submit"': ({"actions.js"}, "<dialog>"),
    r"\bsessionStorage\b": ({"api.js", "session.js"}, "sessionStorage.clear()"),
    r"import \*|\bimport\(": (set(), 'import * as api from "./api.js"'),
    API_IMPORT.format("change"): (
        {"actions.js", "session.js"},
        'import { change } from "./api.js"',
    ),
    API_IMPORT.format("ask"): ({"previews.js"}, 'import { ask, now } from "./api.js"'),
}


@pytest.mark.parametrize("pattern", RESERVED)
def test_only_the_shared_parts_do_this(pattern: str) -> None:
    owners, example = RESERVED[pattern]
    assert re.search(pattern, example)
    users = {file.name for file in STATIC.glob("*.js") if re.search(pattern, file.read_text())}
    assert users - LIBRARIES == owners


def test_the_list_of_steps_knows_every_internal_record() -> None:
    listed = (STATIC / "steps.js").read_text().partition("INTERNAL = ")[2].partition("]")[0]
    assert {*re.findall(r'"([^"]+)"', listed)} == {*DECISIONS, REFUSED_RESULT}


def test_every_route_of_the_dashboard_exists() -> None:
    served = {f"{endpoint.method} {endpoint.path}" for endpoint in TABLE}
    assert {*dashboard_routes().values()} <= served


def test_every_action_has_a_case_in_the_browser_tests() -> None:
    scripts = "".join(file.read_text() for file in STATIC.glob("*.js"))
    used = {*re.findall(r"\broutes\.(?!js\b)(\w+)", scripts)}
    assert used == dashboard_routes().keys() == CASES.keys()


def test_every_action_meets_a_second_operator_or_has_a_reason() -> None:
    assert sorted([*RIVALS, *" ".join(UNRIVALLED.values()).split()]) == sorted(CASES)
