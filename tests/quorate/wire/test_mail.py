"""Tests email delivery: address rules, SMTP errors, TLS and header injection."""

import asyncio
import socket
import ssl
from typing import Any

import pytest

from quorate.system.outgoing import AddressRules, mail
from quorate.system.outgoing.mail import Delivery, MailNotSent, message
from quorate.wire.parsing.substitute_secrets_in_urls import parse_smtp_url
from tests.outside.mail_server import CLOSE, SILENCE, mail_server

ANN, BOB = "ann@d.example", "bob@d.example"


def delivery(
    port: int, *, rules: str = "any", taken: tuple[str, ...] = (), url: str = "smtp://127.0.0.1"
) -> Delivery:
    text = message("a@b.example", [ANN, BOB], "broken\nBcc: x@y.example", "a\n.\nb \u00e4", "id7")
    allowed = AddressRules.parse(rules)
    server = parse_smtp_url(f"{url}:{port}")
    return Delivery(server, "a@b.example", [ANN, BOB], text, allowed, taken)


async def refusal(one: Delivery) -> MailNotSent:
    with pytest.raises(MailNotSent) as refused:
        await asyncio.to_thread(one.run)
    return refused.value


@pytest.mark.real
async def test_no_text_adds_a_header() -> None:
    async with mail_server() as (server, port):
        await asyncio.to_thread(delivery(port).run)
    ((receivers, taken),) = server.mails
    assert receivers == [ANN, BOB]
    assert taken["Subject"] == "broken Bcc: x@y.example"
    assert taken["Bcc"] is None
    assert taken["To"] == f"{ANN}, {BOB}"
    assert taken["Message-ID"] == "<id7@quorate>"
    text = taken.get_payload(decode=True)
    assert isinstance(text, bytes)
    assert text.decode().splitlines() == ["a", ".", "b \u00e4"]


REFUSALS = [
    ("MAIL", "550 unknown", True),
    ("MAIL", "451 later", False),
    ("DATA", "554 no mail of yours", True),
    ("TEXT", "452 the disk is full", False),
    ("TEXT", "552 too long", True),
    ("RCPT", "450 Greylisted", False),
    ("RCPT", "550 no such user", True),
    ("RCPT", "552 too many receivers", False),
    ("GREETING", "554 no service here", False),  # This refusal is not about the message.
    ("GREETING", "421 too busy", False),
    ("TEXT", CLOSE, False),
]


@pytest.mark.real
@pytest.mark.parametrize(("word", "answer", "is_final"), REFUSALS)
async def test_the_smtp_code_decides_on_a_retry(word: str, answer: str, is_final: bool) -> None:
    async with mail_server({word: [answer]}) as (server, port):
        error = await refusal(one := delivery(port))
    assert error.is_final == is_final
    assert answer == CLOSE or answer in str(error)
    assert one.taken == []
    assert server.mails == []


@pytest.mark.counts_work
@pytest.mark.real
async def test_each_receiver_gets_it_once() -> None:
    answers = {f"RCPT TO:<{BOB}>": ["450 Greylisted", "250 ok"]}
    async with mail_server(answers) as (server, port):
        error = await refusal(first := delivery(port))
        told = f"the mail server refuses {BOB}: 450 Greylisted; the other recipients were accepted"
        assert str(error) == told
        assert not error.is_final
        assert first.taken == [ANN]
        await asyncio.to_thread(delivery(port, taken=(ANN,)).run)
    assert [each.receivers for each in server.mails] == [[ANN], [BOB]]


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.parametrize("answer", [CLOSE, SILENCE, "500 what"])
async def test_errors_after_the_mail_was_accepted_are_ignored(answer: str) -> None:
    async with mail_server({"QUIT": [answer]}) as (server, port):
        await asyncio.to_thread(delivery(port).run)
    assert len(server.mails) == 1


@pytest.mark.real
async def test_give_up_interrupts_a_delivery_to_a_silent_server() -> None:
    async with mail_server({"MAIL": [SILENCE]}) as (server, port):
        one = delivery(port)
        trying = asyncio.create_task(refusal(one))
        await server.is_silent.wait()
        one.give_up()
        assert not (await trying).is_final


@pytest.mark.counts_work
@pytest.mark.real
async def test_the_next_address_of_a_name_is_tried(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first address refuses the connection, and the server at the second is busy."""
    async with mail_server() as (server, port):
        async with mail_server({"GREETING": ["421 busy"]}, host="127.0.0.3", port=port):
            look_up = socket.getaddrinfo

            def found(host: str, *rest: Any, **more: Any) -> list[Any]:
                hosts = (
                    ["127.0.0.2", "127.0.0.3", "127.0.0.1"] if host == "mail.example" else [host]
                )
                return [each for host in hosts for each in look_up(host, *rest, **more)]

            monkeypatch.setattr(socket, "getaddrinfo", found)
            await asyncio.to_thread(delivery(port, url="smtp://mail.example").run)
        assert len(server.mails) == 1
        only_others = delivery(port, url="smtp://mail.example", rules="127.0.0.2/32")
        assert "127.0.0.2: " in str(await refusal(only_others))
    assert len(server.mails) == 1


@pytest.mark.real
@pytest.mark.parametrize("is_safe", [False, True])
async def test_a_server_on_this_machine_needs_no_signed_certificate(
    own_certificate: ssl.SSLContext, is_safe: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    offers = ("AUTH PLAIN",) if is_safe else ("STARTTLS", "AUTH PLAIN")
    kind = "smtps" if is_safe else "smtp"
    url = f"{kind}://me:a%2Fb%23c@127.0.0.1"
    options: dict[str, Any] = {"offers": offers, "tls": own_certificate, "is_safe": is_safe}
    async with mail_server(**options) as (server, port):
        await asyncio.to_thread(delivery(port, url=url).run)
        assert server.signed_on == ["\0me\0a/b#c"]
        assert len(server.mails) == 1
        await asyncio.to_thread(delivery(port, url=f"{kind}://me:w\u00f6rd@127.0.0.1").run)
        assert server.signed_on[-1] == "\0me\0w\u00f6rd"
        monkeypatch.setattr(mail, "_is_local", lambda line: False)
        assert "certificate verify failed" in str(await refusal(delivery(port, url=url)))


async def test_a_server_outside_the_allowed_addresses_is_not_contacted() -> None:
    async with mail_server() as (server, port):
        error = await refusal(delivery(port, rules="10.0.0.0/8"))
    assert "not resolve to an allowed address" in str(error)
    assert "alerts_to allows only: 10.0.0.0/8" in str(error)
    assert server.said == []
