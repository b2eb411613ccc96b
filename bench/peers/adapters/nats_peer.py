"""NATS JetStream: a work queue with three replicas. The subject names the task."""

import asyncio
import json
import sys

import kit
import nats
import uvloop
from nats.aio.msg import Msg
from nats.js import JetStreamContext
from nats.js.api import ConsumerConfig, RetentionPolicy, StreamConfig
from nats.js.errors import ServiceUnavailableError

asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())  # of client and worker
STREAM, SUBJECT, GROUP = "peers", "peers.*", "workers"
COPIES = 3
PENDING_MAX = 4_000  # As many as the client submits at once.
START_S = 30
TASKS = {f"peers.{name}": kit.coroutine(name) for name in kit.TASKS}


async def create(stream: JetStreamContext) -> None:
    """Create the stream, and retry until the servers have elected their metadata leader."""
    config = StreamConfig(
        name=STREAM, subjects=[SUBJECT], retention=RetentionPolicy.WORK_QUEUE, num_replicas=COPIES
    )
    async with asyncio.timeout(START_S):
        while True:
            try:
                await stream.add_stream(config)
            except ServiceUnavailableError, nats.errors.TimeoutError:
                await asyncio.sleep(0.1)
            else:
                return


async def work(stream: JetStreamContext) -> None:
    async def run(message: Msg) -> None:
        if message.subject in TASKS:
            await TASKS[message.subject](*json.loads(message.data))
        else:
            kit.noop(message.data.decode())
        await message.ack()

    limits = ConsumerConfig(max_ack_pending=PENDING_MAX)
    await stream.subscribe(
        SUBJECT, queue=GROUP, durable=GROUP, stream=STREAM, cb=run, manual_ack=True, config=limits
    )
    await asyncio.Event().wait()


async def drive(stream: JetStreamContext) -> None:
    if kit.IS_FIRST:
        await create(stream)

    async def submit(name: str, arguments: kit.Arguments) -> None:
        await stream.publish(f"peers.{name}", json.dumps(arguments).encode())

    async def submit_batch(texts: list[str]) -> None:
        sent = [await stream.publish_async("peers.noop", text.encode()) for text in texts]
        await asyncio.gather(*sent)

    async def left() -> int:
        """A work queue keeps a message until it is acknowledged."""
        return (await stream.stream_info(STREAM)).state.messages

    if kit.WORKLOAD == "batches":
        await kit.submit_batches(submit_batch, left)
    else:
        await kit.produce_async(submit, left)


async def main() -> None:
    client = await nats.connect(kit.URL.split(","))
    stream = client.jetstream(publish_async_max_pending=PENDING_MAX)
    await (work if sys.argv[1:] == ["work"] else drive)(stream)


if __name__ == "__main__":
    asyncio.run(main())
