"""A task starts a program, and returns while that program is still running."""

import subprocess

from tests.compare.program import application, effect, flag, scenario, set_flag, setting
from tests.compare.stage import Stage

SCRIPT = """
touch "flag begun"
until [ -e "flag go on" ]; do sleep 0.1; done
touch "flag exported"
"""

app = application()


@app.task(kind=setting("kind", "thread"), max_retries=0)
def export() -> None:
    subprocess.Popen(["sh", "-c", SCRIPT])


@scenario(real=True, kind=["thread", "process"])
async def restart(stage: Stage) -> None:
    await stage.start_worker()
    await export.submit()
    await stage.until(lambda: flag("begun"))
    await stage.stop_workers()
    set_flag("go on")
    await stage.start_worker()
    await stage.settle()
    effect("is exported", flag("exported"))


@scenario(real=True)
async def timeout(stage: Stage) -> None:
    await stage.start_worker()
    await export.submit(timeout=4)
    await stage.settle()
