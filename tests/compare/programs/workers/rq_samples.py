"""Those tasks of the comparison with RQ that need no further library or server."""

import json
import os

from tests.compare.program import effect, scenario, shared_file
from tests.compare.real_stage import RealStage
from tests.rivals.same_as_rq.side_effects import files_in

PACKAGE = "tests.rivals.same_as_rq"
MODULES = ["basic_logging", "decimal_prices", "main_thread", "sqlalchemy_sessions"]


@scenario(real=True, module=MODULES, way=["threads", "processes"])
async def samples(stage: RealStage, module: str, way: str) -> None:
    os.environ.update(SAMPLE_MODULE=f"{PACKAGE}.samples.{module}", SAMPLE_WAY=way)
    options = {"processes": 2} if way == "processes" else {}
    await stage.start_worker(app=f"{PACKAGE}.application:app", **options)
    await stage.run_python("-m", f"{PACKAGE}.caller", str(shared_file(".")))
    await stage.stop_workers()
    for name, sample in json.loads(shared_file("report.json").read_text()).items():
        for outcome in sample["outcomes"]:
            effect(name, outcome.get("result"), outcome.get("error"))
    for path, content in files_in(shared_file("calls")).items():
        effect(path, content)
