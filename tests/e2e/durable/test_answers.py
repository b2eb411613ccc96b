"""Tests that a question survives the death of the leader and of the worker that waits for it."""

import pytest

from chaos.live.processes import LocalCluster
from quorate import Client
from tests.e2e.conftest import SHORT_TTL, TASKS
from tests.outside.receivers import Hook, receiving

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(180)]


@pytest.mark.parametrize("flags", [SHORT_TTL], ids=[""])
async def test_people_are_asked_once_and_their_answer_arrives(
    cluster: LocalCluster, client: Client
) -> None:
    hook = Hook()
    async with receiving(hook=hook) as place:
        await client.upgrade()
        await client.channels.set("ops", "webhook", url=f"{place}hook")
        first = await cluster.worker("first", TASKS, slots=1)
        handle = await client.submit("asks")
        told = await hook.next()

        (message,) = (await client.jobs.list(queue="notifications")).items
        await client.handle(message.id).wait(60)  # Otherwise the next leader sends it again.
        leader = await cluster.leader()
        await leader.kill()
        await first.kill()
        await cluster.worker("second", TASKS, slots=1)

        async def is_there_again() -> bool:
            return (await handle.job()).attempt == 2 and await handle.status() == "running"

        await cluster.until(is_there_again, "the function to begin anew")
        (question,) = await client.questions.list(consistency="linearizable")
        assert (question.id, question.told) == (told["data"]["question"], 1)
        await client.questions.answer(question.id, True)
        assert await handle.result(60) == [True, "somebody without a key", 2]
        assert hook.got.empty()
