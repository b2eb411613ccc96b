"""The servers that samples talk to: HTTP, gRPC and a mock of S3, at the three given local ports.

The HTTP and gRPC servers append each request to a file in the sample's folder, so that the requests
count as side effects.
"""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
from flask import Flask, request
from moto.server import ThreadedMotoServer

site = Flask(__name__)


def record(folder: str, line: str) -> None:
    with Path(folder, "requests.txt").open("a") as file:
        print(line, file=file)


@site.post("/hooks/<int:status>")
def hook(status: int) -> tuple[dict[str, object], int]:
    record(request.args["folder"], f"{request.headers.get('X-Shop')} {request.get_data(True)}")
    return {"received": request.json}, status


@site.get("/export")
def export() -> str:
    return "".join(f"{number},{number * number}\n" for number in range(20_000))


@site.get("/invoice")
def invoice() -> str:
    return """<title>Invoice 7</title><button onclick="this.textContent = 'Paid'">Pay</button>"""


def reserve(message: bytes, context: grpc.ServicerContext) -> bytes:
    order = json.loads(message)
    record(order["folder"], f"reserve {order['count']}")
    return str(100 - order["count"]).encode()


def main(http_port: int, grpc_port: int, s3_port: int) -> None:
    methods = {"Reserve": grpc.unary_unary_rpc_method_handler(reserve)}
    stock = grpc.server(
        ThreadPoolExecutor(4), [grpc.method_handlers_generic_handler("Stock", methods)]
    )
    stock.add_insecure_port(f"127.0.0.1:{grpc_port}")
    stock.start()
    ThreadedMotoServer("127.0.0.1", s3_port).start()
    site.run("127.0.0.1", http_port)  # It starts last, so an answer means that all are ready.


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
