"""Options of whoever submits a job or changes one: what it is for, and what it needs."""

from __future__ import annotations

import argparse
from functools import partial
from typing import Any

from ..options import UsageError, amounts_of, option, pairs_of

OPERATORS = "!<>~"  # as others write label expressions: zone!=eu
NOTES = ("description", "metadata")
LABELS = {"require": "only", "avoid": "never", "prefer": "if possible"}


def needs_options(parser: argparse.ArgumentParser, scope: str = "") -> None:
    """`scope`: of variables that set them, too; without one nothing does."""
    flags = [
        ("keys", "NAME=VALUE", "whom or what it is for, as customer=c42: limits count by that"),
        ("cost", "NAME=UNITS", "of how many starts it counts under the rate of a key: api=1500"),
        ("resource", "NAME=AMOUNT", "what it takes of its worker, as gpu=1"),
        *(
            (name, "LABEL=VALUE", f"run {what} on workers with this label, as zone=eu")
            for name, what in LABELS.items()
        ),
    ]
    release = "run it at workers of this release, as 4f2c, at those of the `same`, or at `any`"
    add = partial(option, parser, scope=scope) if scope else parser.add_argument
    for name, metavar, text in flags:
        add(f"--{name}", action="append", metavar=metavar, help=text)
    add("--release", help=release)


def needs_of(args: argparse.Namespace) -> dict[str, Any]:
    """As `submit` takes them; None: nothing is said."""
    return {
        "keys": pairs_of(args.keys, "--keys", "customer=c42"),
        "costs": _costs_of(args.cost),
        "resources": amounts_of(args.resource),
        "release": args.release,
        **{f"{name}s": _labels_of(getattr(args, name), f"--{name}") for name in LABELS},
    }


def notes_options(parser: argparse.ArgumentParser, scope: str = "") -> None:
    """`scope` as above."""
    add = partial(option, parser, scope=scope) if scope else parser.add_argument
    add("--description", metavar="TEXT", help="for people, and found by its words")
    metadata_option(parser, "text to find it by, as order=42", scope)


def metadata_option(parser: argparse.ArgumentParser, text: str, scope: str = "") -> None:
    add = partial(option, parser, scope=scope) if scope else parser.add_argument
    add("--metadata", action="append", metavar="NAME=VALUE", help=text)


def notes_of(args: argparse.Namespace) -> dict[str, Any]:
    """As `submit` and filters take them."""
    pairs = pairs_of(args.metadata, "--metadata", "order=42")
    return {"description": args.description, "metadata": pairs}


def release_of(args: argparse.Namespace) -> dict[str, Any] | None:
    """What a retry says of it; None: nothing."""
    from ...clients.releases import known_release

    if args.release is None:
        return None
    try:
        return {"release": known_release(args.release)}
    except ValueError as error:
        raise UsageError(str(error)) from None


def _costs_of(texts: list[str] | None) -> dict[str, int] | None:
    pairs = pairs_of(texts, "--cost", "api=1500")
    try:
        return {name: int(text) for name, text in pairs.items()} if pairs else None
    except ValueError:
        raise UsageError("--cost takes a key and a whole number: api=1500") from None


def _labels_of(texts: list[str] | None, flag: str) -> dict[str, str] | None:
    pairs = pairs_of(texts, flag, "zone=eu")
    for name, value in (pairs or {}).items():
        if name[-1] in OPERATORS or value[0] == "=":
            raise UsageError(
                f"{flag} takes a name and a value, and compares no other way: zone=eu; "
                "--avoid zone=eu is for all but these"
            )
    return pairs
