"""`quorate debug`: collects diagnostics from the nodes."""

import argparse
import time

from ..options import Subparsers, add_subcommand, with_client
from ..output import print_done


def add(verbs: Subparsers) -> None:
    """Adds the subcommands to the parser."""
    bundle = add_subcommand(
        verbs, "bundle", run_bundle, "save the diagnostics of every node in one archive"
    )
    bundle.add_argument(
        "file", nargs="?", help="the archive to create (default: quorate-debug-<time>.tar.gz)"
    )


def run_bundle(args: argparse.Namespace) -> int:
    """Runs `quorate debug bundle`, which fails only if no node responded."""
    path = args.file or time.strftime("quorate-debug-%Y%m%d-%H%M%S.tar.gz", time.gmtime())
    manifest = with_client(args, lambda client: client.debug.save(path))
    nodes = manifest["nodes"]
    unresponsive = [node["url"] for node in nodes if not node["answered"]]
    text = f"{path}: {len(nodes) - len(unresponsive)} of {len(nodes)} nodes"
    if unresponsive:
        text += f"; no answer from {', '.join(unresponsive)}"
    print_done(args, text, {"to": path, **manifest})
    return 1 if len(unresponsive) == len(nodes) else 0
