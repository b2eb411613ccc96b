"""The Python examples of the manual are correct. `page_examples.py` describes the checks."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
pytestmark = [pytest.mark.usefixtures("forked"), pytest.mark.real, pytest.mark.timeout(300)]

# Each page has one mistake, and the report about it contains this text.
MISTAKES = {
    "def f(:": "invalid syntax",
    "from quorate import Schedular": "cannot import name 'Schedular'",
    "from quorate.tabels import copy": "No module named 'quorate.tabels'",
    "await ctx.slep('pause', pause)": "no attribute 'slep'",
    "await app.client.jobs.lisst(queue=queue)": "no attribute 'lisst'",
    "await ctx.sleep('pause', untill=due)": "ctx.sleep has no argument untill",
    "@app.task(timeout='soon')\ndef f(): return outside()": "soon",
    "await app.client.jobs.get('99')": "NotFound",
    "@app.task()\ndef f(): return 1 / 0\nawait (await f.submit(max_retries=0)).result()": "Failed",
}
CORRECT = """
```python
import some_package_that_is_missing

await ctx.run("send", some_package_that_is_missing.send, order)
```

<!-- not run: it shows a failure -->
```python
raise ValueError
```
"""


def faults(*pages: Path) -> list[str]:
    environment = {name: value for name, value in os.environ.items() if "QUORATE_" not in name}
    done = subprocess.run(
        [sys.executable, HERE / "page_examples.py", *pages],
        env={**environment, "PYTHONPATH": str(HERE.parents[1])},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    print(done.stderr)  # pytest shows it if the test fails.
    return done.stdout.splitlines()


def test_the_examples_of_the_manual_run() -> None:
    assert faults() == []


def test_wrong_examples_are_reported(tmp_path: Path) -> None:
    texts = [CORRECT, *(f"```python\n{code}\n```\n" for code in MISTAKES)]
    pages = [tmp_path / f"{number}.md" for number in range(len(texts))]
    for page, text in zip(pages, texts, strict=True):
        page.write_text(text, encoding="utf-8")
    found = faults(*pages)
    assert len(found) == len(MISTAKES), found
    for page, line, expected in zip(pages[1:], found, MISTAKES.values(), strict=True):
        assert line.startswith(f"{page.name}:")
        assert expected in line
