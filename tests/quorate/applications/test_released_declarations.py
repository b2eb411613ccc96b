"""A program that uses nothing new sends only what the nodes of the last release accept."""

import json
from pathlib import Path

import msgspec
import released_declarations as released

RECORDED = json.loads(Path(__file__).with_name("released_declarations.json").read_text())


def is_left_out(kind: type[msgspec.Struct], field: msgspec.structs.FieldInfo) -> bool:
    if field.required:
        return False
    return field.default is msgspec.UNSET or kind.__struct_config__.omit_defaults


def test_a_new_field_of_a_request_is_sent_only_if_it_is_set() -> None:
    """To fix a failure, give the field the default UNSET."""
    kinds = [each for each in released.strict_types() if each.__name__ in RECORDED["fields"]]
    always_sent = [
        f"{kind.__name__}.{field.name}"
        for kind in kinds
        for field in msgspec.structs.fields(kind)
        if field.encode_name not in RECORDED["fields"][kind.__name__].split()
        if not is_left_out(kind, field)
    ]
    assert always_sent == []
    assert RECORDED["fields"].keys() - {each.__name__ for each in kinds} == set()


def test_unchanged_code_keeps_its_manifest() -> None:
    """The version id is a digest of the manifest's text, so the order of the fields counts."""
    assert json.dumps(released.manifest(), indent=1) == json.dumps(RECORDED["manifest"], indent=1)
