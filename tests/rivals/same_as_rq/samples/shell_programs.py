"""`sh` forks by itself, and pexpect gives its program a terminal."""

import os
from pathlib import Path

import pexpect
import sh

from ..declaration import sample


@sample(args=(["pear", "apple", "pear"],))
def run_a_pipeline(folder: str, words: list[str]) -> list[str]:
    ordered = sh.sort(_in="\n".join(words), _piped=True)
    sh.uniq(_in=ordered, _out=str(Path(folder, "words.txt")))
    return [line.strip() for line in sh.cat("words.txt", _cwd=folder, _iter=True)]


@sample(raises="ErrorReturnCode_2")
def list_a_missing_file(folder: str) -> str:
    return sh.ls(Path(folder, "missing"))


@sample()
def answer_a_prompt(folder: str) -> str:
    program = pexpect.spawn("sh", ["-c", "printf 'Name: '; read name; echo Hello $name"])
    program.expect("Name: ")
    program.sendline("Ann")
    program.expect(r"Hello \w+")
    return program.after.decode()


@sample()
def read_only_the_first_line(folder: str) -> str:
    return os.popen("seq 1000000").readline()
