"""The Python SDK and the npm package find the same parts and encodings of a secret."""

import json
from pathlib import Path
from typing import Any

import pytest

from quorate.clients.texts.secret_masking import CredentialMask, SecretMask

CASES = json.loads((Path(__file__).parents[3] / "typescript/test/secret-cases.json").read_bytes())


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"])
def test_a_shared_case(case: dict[str, Any]) -> None:
    secrets = [case["secret"]]
    text = case["text"]
    assert (CredentialMask(secrets)(text) != text) == case["refused"]
    assert (SecretMask(secrets)(text) != text) == case["masked"]
