"""Rules, hooks, check-ins, questions and channels of an encrypted tenant work, and leave nothing
readable in the log or in a snapshot."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from api_fakes import continuing, serving
from tenants_rig import Tenants

from cluster.actors.alerts.watched_values import describe_checkin
from cluster.machine import snapshot
from cluster.machine.reducers.alerts.checkins import checkins
from cluster.machine.reducers.hooks.views import event_rule_table
from tests.outside.receivers import Hook, receiving

PRIVATE = "card-4111-1111"
JOB = {"name": "t", "max_retries": 0, "on_failure": {"name": "b", "payload": {"card": PRIVATE}}}
RULE = {"event": "e", "job": JOB, "when": [{"op": "==", "value": PRIVATE, "pointer": "/card"}]}


class Encrypted(Tenants):
    """The tenant red is encrypted, and the entries of the log are recorded."""

    entries: list[bytes]

    def stored(self) -> bytes:
        return b"".join((*self.entries, *snapshot.dump(self.api.node.raft.state)))

    def reload(self) -> None:
        """Checks that a snapshot of the present state can be read."""
        snapshot.load(snapshot.dump(self.api.node.raft.state))


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Encrypted]:
    async with serving(tmp_path, encryption_key=f"red={'ab' * 32}", alerts_to="127.0.0.1") as api:
        found = Encrypted(api)
        found.entries = api.node.log.entries
        await found.open()
        assert (await found("cluster", "PUT", "/v1/tenants/red/encryption", {})).json["enabled"]
        yield found


async def test_a_rule_matches_and_its_follow_up_job_gets_its_payload(cluster: Encrypted) -> None:
    for _ in range(2):
        view = (await cluster("red", "PUT", "/v1/rules/r", RULE)).json
        assert (view["version"], view["when"][0]["value"]) == (1, PRIVATE)
        assert view["job"]["on_failure"]["payload"] == {"card": PRIVATE}
    for card, count in (("other", 0), (PRIVATE, 1)):
        sent = await cluster("red", "POST", "/v1/events/e", {"payload": {"card": card}})
        assert len(sent.json["job_ids"]) == count
    worker = await cluster.api.worker(queues=("red.default",), tasks=("t", "b"))
    (job,) = await worker.take()
    await cluster("red", "PUT", f"/v1/jobs/{job.job_id}/fail", {"attempt": 1, "error": "no"})
    (follow_up,) = await worker.take()
    assert PRIVATE.encode() in follow_up.payload
    assert PRIVATE.encode() not in cluster.stored()


async def test_a_rule_from_before_the_upgrade_is_encrypted_when_stored_again(
    tmp_path: Path,
) -> None:
    """Release 0.7.0 wrote the log at feature level 11, with `stored_logs/make.py`."""
    async with continuing(tmp_path, "plain_rule", encryption_key=f"red={'ab' * 32}") as (api, keys):
        rules = event_rule_table(api.node.raft.state)
        assert PRIVATE in str(rules.find("red.r"))
        assert (await api("PUT", "/v1/rules/r", RULE, **keys["red"])).status == 200
        assert PRIVATE not in str(rules.find("red.r"))
        assert "qbox-" in str(rules.find("red.r"))


async def test_an_admins_rule_for_an_encrypted_queue_is_encrypted(cluster: Encrypted) -> None:
    body = {"event": "e", "job": {**JOB, "queue": "red.mail"}}
    assert PRIVATE in str((await cluster("cluster", "PUT", "/v1/rules/r", body)).json)
    assert PRIVATE.encode() not in cluster.stored()
    assert (await cluster("cluster", "DELETE", "/v1/tenants/red")).status == 204
    assert (await cluster.get("cluster", "/v1/rules"))["items"][0]["job"] == {}
    refused = await cluster("cluster", "POST", "/v1/events/e", {})
    assert "Store the rule again, or delete it" in refused.json["detail"]
    assert (await cluster("cluster", "DELETE", "/v1/rules/r")).status == 204


async def test_a_hook_checks_its_secrets(cluster: Encrypted) -> None:
    longest = PRIVATE + "\x01" * (2_000 - len(PRIVATE))
    hook = {
        "sender": "token",
        "secret": longest,
        "old_secret": PRIVATE,
        "job": JOB,
        "headers": True,
    }
    view = (await cluster("red", "PUT", "/v1/hooks/h", hook)).json
    assert (view["headers"], view["job"]["on_failure"]["payload"]) == (True, {"card": PRIVATE})
    for token, status in ((PRIVATE, 200), ("another", 401)):
        answer = await cluster.api("POST", view["path"], [PRIVATE], X_Gitlab_Token=token)
        assert answer.status == status
    assert PRIVATE.encode() not in cluster.stored()
    cluster.reload()


async def test_a_check_in_keeps_its_address_and_its_longest_message(cluster: Encrypted) -> None:
    path = (await cluster("red", "PUT", "/v1/checkins/c", {"every_seconds": 60})).json["path"]
    message = PRIVATE + "\x01" * (1_000 - len(PRIVATE))
    assert (await cluster.api("POST", f"{path}/fail", message.encode())).status == 204
    assert (await cluster.api("GET", f"{path}x")).code == "unknown_checkin"
    view = (await cluster("red", "PUT", "/v1/checkins/c", {"every_seconds": 90})).json
    assert (view["path"], view["message"]) == (path, message)
    for text in (PRIVATE, path.rpartition("/")[2]):
        assert text.encode() not in cluster.stored()
    state = cluster.api.node.raft.state
    (row,) = checkins(state).rows()
    assert describe_checkin(row, state.now_ms).endswith("`quorate checkins show` has its message")
    cluster.reload()


async def test_a_channel_delivers(cluster: Encrypted) -> None:
    receiver, secret = Hook(), "cHJpdmF0ZSBzaWduaW5nIGtleQ=="
    async with receiving(**{PRIVATE: receiver}) as address:
        channel = {"kind": "webhook", "url": address + PRIVATE, "secret": secret}
        view = (await cluster("red", "PUT", "/v1/channels/c", channel)).json
        assert "127.0.0.1" in view.values()
        tested = (await cluster("red", "POST", "/v1/channels/c/test")).json
        assert tested == {"delivered": True, "detail": "the receiver answered with HTTP status 200"}
    mail = {"kind": "email", "url": f"smtp://u:{PRIVATE}@127.0.0.1:25", "sender": "a@example.com",
            "receivers": [f"{PRIVATE}@example.com"]}  # fmt: skip
    view = (await cluster("red", "PUT", "/v1/channels/m", mail)).json
    assert view["receivers"] == mail["receivers"]
    assert PRIVATE.encode() not in cluster.stored() and secret.encode() not in cluster.stored()
    assert (await cluster("red", "DELETE", "/v1/channels/m")).status == 204


async def test_an_answer_is_checked_against_encrypted_choices(cluster: Encrypted) -> None:
    await cluster("red", "PUT", "/v1/channels/c", {"kind": "slack", "url": "http://127.0.0.1:1/"})
    job_id = (await cluster("red", "POST", "/v1/jobs", {"name": "t"})).json["job_id"]
    await (await cluster.api.worker(queues=("red.default",))).take()
    question = {"text": "Which?", "schema": {"enum": [PRIVATE, "none"]}, "to": "c"}
    move = {"job_id": job_id, "attempt": 1, "number": 1, "kind": "wait", "name": 1, "wait": 1}
    await cluster("red", "POST", "/v1/steps", {"moves": [{**move, "question": question}]})
    (row,) = cluster.api.node.raft.state.tables.functions.questions.rows()
    secret = cluster.api.node.proposer.sealer.data_keys.decrypt_text(row.secret)
    link = f"/v1/answers/{row.id}-{secret}"
    assert (await cluster.api.get(link))["schema"] == question["schema"]
    assert (await cluster.api("POST", link, {"value": "other"})).status == 422
    assert (await cluster.api("POST", link, {"value": PRIVATE})).status == 200
    assert PRIVATE.encode() not in cluster.stored() and secret.encode() not in cluster.stored()


async def test_clones_stay_with_their_tenant(cluster: Encrypted) -> None:
    job = {"name": "t", "payload": PRIVATE}
    path = f"/v1/jobs/{(await cluster('red', 'POST', '/v1/jobs', job)).json['job_id']}/clone"
    for queue, status in (("plain", 409), ("blue.mail", 409), ("red.other", 201)):
        assert (await cluster("cluster", "POST", path, {"queue": queue})).status == status
    many = await cluster("cluster", "POST", "/v1/jobs/clone", {"filter": {"name": "t"}})
    assert len(many.json["items"]) == 2
    jobs = (await cluster.get("red", "/v1/jobs"))["items"]
    assert [each["payload"] for each in jobs] == [PRIVATE] * 4
    assert PRIVATE.encode() not in cluster.stored()
