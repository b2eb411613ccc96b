"""The ways in which the standard library, psutil and `sh` start and end programs."""

import asyncio
import gzip
import multiprocessing
import os
import shutil
import subprocess
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import psutil
import sh

from ..declaration import sample


@sample()
def compress_through_a_pipe(folder: str) -> str:
    archive = Path(folder, ".rows.gz")
    with archive.open("wb") as output:
        packer = subprocess.Popen(["gzip"], stdin=subprocess.PIPE, stdout=output, text=True)
        packer.stdin.writelines(f"{number}\n" for number in range(100_000))
        packer.stdin.close()
        packer.wait()
    return gzip.decompress(archive.read_bytes())[-12:].decode()


@sample()
def chain_two_programs(folder: str) -> str:
    numbers = subprocess.Popen(["seq", "1000000"], stdout=subprocess.PIPE)
    return subprocess.check_output(["head", "-2"], stdin=numbers.stdout, text=True)


@sample()
def copy_the_output_of_a_dump(folder: str) -> int:
    with (
        subprocess.Popen(["seq", "50000"], stdout=subprocess.PIPE) as dump,
        Path(folder, "dump.sql").open("wb") as file,
    ):
        shutil.copyfileobj(dump.stdout, file)
    return dump.returncode


@sample(raises="TimeoutExpired")
def give_up_on_a_slow_program(folder: str) -> None:
    subprocess.run(["sleep", "60"], capture_output=True, timeout=0.2, check=True)


@sample()
def end_a_server_with_psutil(folder: str) -> int:
    server = psutil.Popen(["sleep", "60"])
    server.terminate()
    return int(server.wait())


@sample()
def wait_for_sh_in_the_background(folder: str) -> int:
    return sh.touch(Path(folder, "done"), _bg=True, _return_cmd=True).wait().exit_code


@sample()
def fork_by_hand(folder: str) -> int:
    if not (pid := os.fork()):
        Path(folder, "child.txt").write_text("written")
        os._exit(3)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


@sample()
def measure(folder: str) -> int:
    return len(Path(folder).suffix)


@sample()
def map_a_task_over_pools(folder: str) -> list[int]:
    with multiprocessing.Pool(2) as pool, ProcessPoolExecutor(2) as executor:
        return [*pool.map(measure, ["a.py", "b.html"]), *executor.map(measure, ["c.txt"])]


@sample()
async def talk_to_a_program_with_asyncio(folder: str) -> str:
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    program = await asyncio.create_subprocess_exec("tr", "a-z", "A-Z", **pipes)
    return (await program.communicate(b"quiet"))[0].decode()
