"""An operator's script repairs failed orders, and reads the exit codes and the counts."""

import json
import sys

from quorate import Context, current
from tests.compare.incidents import OPTIONS, provider
from tests.compare.program import application, effect, scenario, set_flag
from tests.compare.stage import Stage

app = application()


def refund(order: str) -> None:
    effect(f"refund {order}", "done")


def charge(order: str) -> str:
    effect(f"charge {order}", current().step_key)
    return order


@app.task(**OPTIONS)
async def ship(order: str, ctx: Context) -> None:
    await ctx.run("charge", charge, order)
    await ctx.run("ship", provider)


@app.task(**OPTIONS)
async def refunding(order: str, ctx: Context) -> None:
    await ctx.with_options(undo=refund).run("charge", charge, order)
    await ctx.run("ship", provider)


@app.task(**OPTIONS)
async def calling(order: str, ctx: Context) -> None:
    await ctx.call("ship", ship, order)


SCRIPTS = {
    "count_retry": ["jobs retry --queue default --dry-run"],
    "count_by_id": ["jobs retry {ship} {refunding} 999 --dry-run"],
    "count_clone": ["jobs clone --status failed --dry-run"],
    "retry_queue": ["jobs retry --queue default"],
    "retry_twice": ["jobs retry {ship}", "jobs retry {ship} {calling}"],
    "retry_from": ["jobs retry {refunding} --from charge"],
    "replay_twice": ["dlq replay --all", "dlq replay --all --failed-steps repeat"],
    "replay_by_id": ["dlq replay {calling} {refunding} {calling}"],
    "clone_from": ["jobs clone {ship} --from ship"],
    "undo_purge": ["dlq purge --all", "undo {undo}", "dlq replay --all"],
    "monitor": ["problems --check", "queues pause default", "problems --check", "cluster status"],
}


async def fail_orders(stage: Stage) -> dict[str, str]:
    """Returns the id of each task's dead letter."""
    set_flag("down")
    await stage.start_worker()
    job_ids = {task.name: (await task.submit(task.name)).id for task in (ship, refunding, calling)}
    await stage.settle()
    set_flag("down", False)
    return job_ids


async def run_script(stage: Stage, script: str, ids: dict[str, str]) -> None:
    for line in SCRIPTS[script]:
        command, *arguments = line.format(**ids).split()
        result = await stage.command(command, *arguments)
        answers = [json.loads(each) for each in result.output.splitlines() if each.startswith("{")]
        for answer in answers:
            if "count" in answer:
                effect("count", answer["count"])
            if "undo" in answer:
                ids["undo"] = answer["undo"]
        await stage.settle()


@scenario(script=SCRIPTS)
async def repair(stage: Stage, script: str) -> None:
    await run_script(stage, script, await fail_orders(stage))


ON_A_TERMINAL = """
import os, pty, subprocess, sys
_, terminal = pty.openpty()
subprocess.run(sys.argv[1:], preexec_fn=lambda: os.login_tty(terminal), check=True, timeout=30)
"""
LAUNCHERS = {
    "direct": [],
    "script": ["sh", "-c", '"$@" || exit 1', "sh"],
    "job_control": ["sh", "-m", "-c", '"$@" || exit 1', "sh"],
}


@scenario(real=True, launcher=LAUNCHERS)
async def unattended_terminal(stage: Stage, launcher: str) -> None:
    """Some CI services, `ssh -t` and `docker run -t` provide a terminal at which nobody types."""
    job_ids = await fail_orders(stage)
    clone = [sys.executable, "-m", "quorate", "jobs", "clone", job_ids["ship"], "--yes"]
    result = await stage.run_python("-c", ON_A_TERMINAL, *LAUNCHERS[launcher], *clone)
    effect("exit code", result.exit_code)
    await stage.settle()


@scenario(real=True)
async def closed_stdin(stage: Stage) -> None:
    job_ids = await fail_orders(stage)
    retry = [sys.executable, "-m", "quorate", "jobs", "retry", job_ids["ship"]]
    launcher = "import os, sys; os.close(0); os.execv(sys.argv[1], sys.argv[1:])"
    effect("exit code", (await stage.run_python("-c", launcher, *retry)).exit_code)
    await stage.settle()


BROKEN_STDERR = {
    "closed": "os.close(2)",
    "without_reader": "reader, writer = os.pipe(); os.dup2(writer, 2); os.close(reader)",
}


@scenario(real=True, stderr=BROKEN_STDERR)
async def broken_stderr(stage: Stage, stderr: str) -> None:
    job_ids = await fail_orders(stage)
    retry = [sys.executable, "-m", "quorate", "jobs", "retry", "--yes", "--from", "charge"]
    launcher = f"import os, sys; {BROKEN_STDERR[stderr]}; os.execv(sys.argv[1], sys.argv[1:])"
    result = await stage.run_python("-c", launcher, *retry, job_ids["ship"], job_ids["refunding"])
    effect("exit code", result.exit_code)
    effect("only JSON", result.output.startswith("{"))
    await stage.settle()


WITHOUT_A_READER = """
import os, sys
os.environ.pop("PYTHONUNBUFFERED", None)
reader, writer = os.pipe()
os.dup2(writer, 1)
os.close(reader)
os.execv(sys.argv[1], sys.argv[1:])
"""


@scenario(real=True)
async def broken_stdout(stage: Stage) -> None:
    """The previews of these jobs fill the output buffer, as in `quorate jobs retry ... | head`."""
    set_flag("down")
    await stage.start_worker()
    job_ids = [(await ship.submit(f"order {number}")).id for number in range(40)]
    await stage.settle()
    set_flag("down", False)
    retry = [sys.executable, "-m", "quorate", "jobs", "retry", "--yes", "--from", "charge"]
    await stage.run_python("-c", WITHOUT_A_READER, *retry, *job_ids)
    await stage.settle()


PRINTING_IN_A_LOOP = """
import argparse, os
from quorate.extend import print_done
for number in range(100_000):
    try:
        print_done(argparse.Namespace(json=True), "", {"number": number})
    except BrokenPipeError:
        os._exit(0)
os._exit(1)
"""


@scenario(real=True)
async def extension_without_a_reader(stage: Stage) -> None:
    """An extension's command that prints for ever relies on `| head` to end it."""
    loop = [sys.executable, "-c", PRINTING_IN_A_LOOP]
    effect("exit code", (await stage.run_python("-c", WITHOUT_A_READER, *loop)).exit_code)
