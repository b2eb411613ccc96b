"""gRPC has threads of its own, and handlers that run at each fork."""

import json
import os
import subprocess

import grpc

from ..declaration import sample

ADDRESS = os.environ["SAMPLE_GRPC"]
RESERVE = grpc.insecure_channel(ADDRESS).unary_unary("/Stock/Reserve")


def order(folder: str, count: int) -> bytes:
    return json.dumps({"folder": folder, "count": count}).encode()


@sample(args=(3,))
def reserve_and_run_a_program(folder: str, count: int) -> str:
    left = RESERVE(order(folder, count), timeout=30)
    label = subprocess.check_output(["rev"], input=left)
    return (label.strip() + RESERVE.future(order(folder, 1), timeout=30).result()).decode()


@sample()
async def reserve_asynchronously(folder: str) -> int:
    async with grpc.aio.insecure_channel(ADDRESS) as channel:
        return int(await channel.unary_unary("/Stock/Reserve")(order(folder, 5), timeout=30))
