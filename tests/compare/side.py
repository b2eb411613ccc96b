"""Plays cases on the version of Quorate that PYTHONPATH selects.

The arguments are the folder for the results, and patterns of cases. Each case runs in a forked
process, and leaves `facts.json` and `log` in a folder with its name.
"""

import asyncio
import gc
import inspect
import json
import os
import signal
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path

import quorate

from .facts import UNFINISHED, Facts, facts_of
from .program import Scenario, effects, scenario, shared_file
from .real_stage import RealStage
from .selection import is_selected, selected_programs
from .simulated_stage import SimulatedStage
from .stage import Settings

CASE_S_MAX = 300


def _in_fork(work: Callable[[], None], *, is_case: bool) -> int:
    """Returns the exit status. A case has a time limit, and the processes that it leaves die."""
    if (pid := os.fork()) == 0:
        try:
            if is_case:
                os.setpgid(0, 0)
                signal.alarm(CASE_S_MAX)
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    try:
        return os.waitpid(pid, 0)[1]
    finally:
        if is_case:
            with suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)


def _save(folder: Path, facts: Facts) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "facts.json").write_text(json.dumps(facts, indent=1, sort_keys=True))


async def _play(module: str, name: str, declared: Scenario, options: Settings) -> None:
    stage = (RealStage if declared.is_real else SimulatedStage)(module, options, declared)
    parameters = inspect.signature(declared.play).parameters
    arguments = {key: value for key, value in options.items() if key in parameters}
    async with stage.running():
        facts: Facts = {}
        try:
            await getattr(stage.load(), name).play(stage, **arguments)
        except Exception as error:
            traceback.print_exc()
            facts[UNFINISHED] = type(error).__name__
        jobs = await stage.jobs() if declared.lists_jobs else []
        _save(shared_file("."), facts | facts_of(effects(), jobs) | stage.measures)


def _play_case(folder: Path, *case: object) -> None:
    os.chdir(folder)
    os.environ["COMPARE_FOLDER"] = str(folder)
    shared_file("ledger").touch()
    log = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(log, 1)
    os.dup2(log, 2)
    asyncio.new_event_loop().run_until_complete(_play(*case))


def _play_program(results: Path, program: str, patterns: list[str]) -> None:
    module = f"{__package__}.programs.{program.replace('/', '.')}"
    for name, declared in vars(import_module(module)).items():
        if not isinstance(declared, Scenario):
            continue
        for options in declared.cases():
            case = f"{program}/{name}/{','.join(map(str, options.values())) or 'default'}"
            if is_selected(case, patterns):
                _save(results / case, {UNFINISHED: "its process crashed or hung"})
                play = partial(_play_case, results / case, module, name, declared, options)
                _in_fork(play, is_case=True)


async def _import_what_cases_need() -> None:
    """Nodes import their routes on first use, which would otherwise take most of a case's time."""
    stage = SimulatedStage("", {}, scenario()(_import_what_cases_need))
    async with stage.running():
        await stage.client.submit("simulate")
        await stage.jobs()


def main(results: Path, patterns: list[str]) -> None:
    source = Path(os.environ["PYTHONPATH"].split(os.pathsep)[0])
    assert Path(quorate.__file__).parents[1] == source, f"imported {quorate.__file__}"
    nodes = os.environ["QUORATE_NODES"]
    asyncio.run(_import_what_cases_need())
    os.environ["QUORATE_NODES"] = nodes
    gc.freeze()
    for program in selected_programs(patterns):
        if _in_fork(partial(_play_program, results, program, patterns), is_case=False):
            _save(results / program, {UNFINISHED: "the program cannot be imported"})


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
