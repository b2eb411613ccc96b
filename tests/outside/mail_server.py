"""A mail server that behaves as RFC 5321 has it, errors and delays included."""

import asyncio
import ssl
from base64 import b64decode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from email import message_from_bytes
from email.message import Message
from typing import NamedTuple

CLOSE = "close"  # in place of an answer: the connection ends
SILENCE = "silence"  # none comes, until the server ends


class Mail(NamedTuple):
    receivers: list[str]
    message: Message


class MailServer:
    """Takes everything, but for what `answers` has: by the beginning of a line, the next answers to
    it; the last one stays. `GREETING` and `TEXT` stand for what is answered to no command."""

    def __init__(
        self, answers: dict[str, list[str]], offers: tuple[str, ...], tls: ssl.SSLContext | None
    ) -> None:
        self.answers, self.offers, self.tls = answers, offers, tls
        self.mails: list[Mail] = []
        self.said: list[str] = []
        self.signed_on: list[str] = []
        self.is_silent, self._end = asyncio.Event(), asyncio.Event()

    def end(self) -> None:
        self._end.set()

    def _answer(self, said: str, usual: str) -> str:
        for beginning, left in self.answers.items():
            if said.upper().startswith(beginning.upper()):
                return left.pop(0) if len(left) > 1 else left[0]
        return usual

    async def _tell(self, writer: asyncio.StreamWriter, said: str, usual: str) -> str:
        answer = self._answer(said, usual)
        if answer == SILENCE:
            self.is_silent.set()
            await self._end.wait()
        if answer in (CLOSE, SILENCE):
            raise ConnectionError
        writer.write(f"{answer}\r\n".encode())
        await writer.drain()
        return answer

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await self._converse(reader, writer)
        except ConnectionError, asyncio.IncompleteReadError, ssl.SSLError:
            pass
        finally:
            writer.close()

    async def _converse(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await self._tell(writer, "GREETING", "220 here")
        offers = self.offers
        receivers: list[str] = []
        while line := (await reader.readline()).decode().strip():
            self.said.append(line)
            word = line.split()[0].upper()
            if word == "EHLO":
                lines = ["here", *offers]
                texts = [f"250-{each}" for each in lines[:-1]] + [f"250 {lines[-1]}"]
                await self._tell(writer, line, "\r\n".join(texts))
            elif word == "STARTTLS":
                await self._tell(writer, line, "220 go on")
                assert self.tls is not None
                await writer.start_tls(self.tls)
                offers = tuple(each for each in offers if each != "STARTTLS")
            elif word == "AUTH":
                answer = await self._tell(writer, line, "235 welcome")
                if answer.startswith("235"):
                    self.signed_on.append(b64decode(line.split()[2]).decode())
            elif word == "RCPT":
                if (await self._tell(writer, line, "250 ok")).startswith("25"):
                    receivers.append(line.partition("<")[2].rstrip(">"))
            elif word == "DATA":
                if (await self._tell(writer, line, "354 go on")).startswith("354"):
                    text = await reader.readuntil(b"\r\n.\r\n")
                    if (await self._tell(writer, "TEXT", "250 taken")).startswith("250"):
                        message = message_from_bytes(
                            text.removesuffix(b".\r\n").replace(b"\r\n..", b"\r\n.")
                        )
                        self.mails.append(Mail(receivers, message))
                    receivers = []
            elif word == "QUIT":
                await self._tell(writer, line, "221 bye")
                return
            else:
                await self._tell(writer, line, "250 ok")


@asynccontextmanager
async def mail_server(
    answers: dict[str, list[str]] | None = None,
    *,
    offers: tuple[str, ...] = (),
    tls: ssl.SSLContext | None = None,
    is_safe: bool = False,
    host: str = "127.0.0.1",
    port: int = 0,
) -> AsyncIterator[tuple[MailServer, int]]:
    """The server, and its port. `is_safe`: encrypted from the beginning on."""
    found = MailServer(answers or {}, offers, tls)
    server = await asyncio.start_server(found.serve, host, port, ssl=tls if is_safe else None)
    try:
        yield found, server.sockets[0].getsockname()[1]
    finally:
        found.end()
        server.close()
        await server.wait_closed()
