"""GitPython keeps `git cat-file` on a pipe for as long as a repository object lives."""

import tempfile
from pathlib import Path

import git

from ..declaration import sample

ANN = git.Actor("Ann", "ann@example.org")
DATE = "2026-01-01T00:00:00 +0000"


def commit(repository: git.Repo, name: str, text: str) -> git.Commit:
    Path(repository.working_dir, name).write_text(text)
    repository.index.add([name])
    return repository.index.commit(
        f"Add {name}", author=ANN, committer=ANN, author_date=DATE, commit_date=DATE
    )


HANDBOOK = git.Repo.init(tempfile.mkdtemp(prefix=".handbook-", dir=Path.cwd()))
commit(HANDBOOK, "index.md", "Welcome")
HANDBOOK.close()


@sample()
def announce_commit(folder: str) -> str:
    message = git.Repo(HANDBOOK.working_dir).head.commit.message
    with Path(folder, "mails.txt").open("a") as mails:
        print(message, file=mails)
    return message


@sample()
def clone_commit_and_push(folder: str) -> list[str]:
    origin = HANDBOOK.clone(Path(folder, ".origin"), bare=True)
    clone = git.Repo.clone_from(origin.git_dir, Path(folder, "clone"))
    commit(clone, "news.md", "Version 2")
    clone.remotes.origin.push().raise_if_error()
    return [each.hexsha for each in origin.iter_commits()]


@sample(overlaps=False)  # A repository object is not thread-safe.
def read_from_the_module_s_repository(folder: str) -> str:
    return (HANDBOOK.head.commit.tree / "index.md").data_stream.read().decode()
