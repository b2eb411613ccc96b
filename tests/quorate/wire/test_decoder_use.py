"""Code that shares types between threads prepares them through `quorate.wire.decoders`."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[3]
# These parts of an embedded node decode the client's types.
FOLDERS = ("quorate", "cluster/api", "cluster/services", "cluster/cells", "cluster/actors")
CALL = re.compile(r"(msgspec\.)?(json|msgpack)\.(Decoder|decode)|msgspec\.convert")
WITHOUT_FIELDS = {
    *("dict", "list", "tuple", "str", "bytes", "int", "float", "datetime"),
    *("Any", "Raw", "msgspec", "typing", "Annotated", "constraint"),
}


def unguarded_calls(source: str) -> Iterator[ast.Call]:
    for call in ast.walk(ast.parse(source)) if CALL.search(source) else ():
        if isinstance(call, ast.Call) and CALL.fullmatch(name := ast.unparse(call.func)):
            kinds = call.args[0 if name.endswith("Decoder") else 1 :]
            kinds += [keyword.value for keyword in call.keywords if keyword.arg == "type"]
            if kinds and set(re.findall(r"\w+", ast.unparse(kinds[0]))) - WITHOUT_FIELDS:
                yield call


def test_no_typed_decoder_bypasses_the_lock() -> None:
    assert len([*unguarded_calls("msgspec.json.Decoder(A), msgspec.convert(a, list[A])")]) == 2
    assert not [
        f"{file.relative_to(ROOT)}:{call.lineno}"
        for folder in FOLDERS
        for file in (ROOT / folder).rglob("*.py")
        if file != ROOT / "quorate/wire/decoders.py"
        for call in unguarded_calls(file.read_text(encoding="utf-8"))
    ], "use quorate.wire.decoders"
