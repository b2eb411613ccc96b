"""Sends e-mail by SMTP, through the same rules on addresses as other requests."""

import smtplib
import socket
import ssl
from collections.abc import Collection, Sequence
from contextlib import suppress
from email.message import EmailMessage
from email.policy import SMTP
from email.utils import formatdate, make_msgid
from typing import Any, cast

from ..smtp_server import SmtpServer
from .allowed_ip_rules import AddressRules

PORT, SAFE_PORT = 587, 465
CONNECT_SECONDS = 10.0  # For each IP address of the host.
ANSWER_SECONDS = 60.0  # Some servers look up the sender before they greet.
# RFC 5321 4.5.3.2.6: a shorter timeout after the message body causes duplicate mails.
TAKE_SECONDS = 600.0
TAKEN = (250, 251, 252)
TOO_MANY = 552  # For recipients, this code means "too many" and is temporary (4.5.3.1.10).


class MailNotSent(Exception):
    """A mail was not delivered. `is_final` is true if a retry cannot succeed."""

    def __init__(self, text: str, is_final: bool = False) -> None:
        super().__init__(text)
        self.is_final = is_final


def message(
    sender: str, receivers: Sequence[str], subject: str, text: str, mail_id: str = ""
) -> EmailMessage:
    """Builds a mail, safe from header injection. `mail_id` lets recipients detect duplicates."""
    mail = EmailMessage(SMTP)
    mail["From"], mail["To"] = _single_line(sender), ", ".join(map(_single_line, receivers))
    mail["Subject"], mail["Date"] = _single_line(subject)[:200], formatdate()
    mail["Message-ID"] = f"<{mail_id}@quorate>" if mail_id else make_msgid(domain="quorate")
    mail["Auto-Submitted"] = "auto-generated"
    mail.set_content(text, cte="quoted-printable")  # not every server takes more than ASCII
    return mail


def _single_line(text: str) -> str:
    return " ".join(text.split())


class Delivery:
    """One attempt to deliver a mail, with TLS if the server offers it. `taken` lists the recipients
    that were accepted in this or an earlier attempt."""

    def __init__(
        self,
        server: SmtpServer,
        sender: str,
        receivers: Sequence[str],
        mail: EmailMessage,
        rules: AddressRules,
        taken: Collection[str] = (),
    ) -> None:
        self.taken = [each for each in receivers if each in taken]
        self._server_address = server
        self._sender = sender
        self._remaining = [each for each in receivers if each not in taken]
        self._mail = mail
        self._rules = rules
        self._socket: socket.socket | None = None
        self._smtp: _SmtpClient | None = None
        self._is_aborted = False

    def run(self) -> None:
        """Sends the mail, blocking. Raises MailNotSent, whose message never contains the
        password."""
        try:
            server = self._connect_and_log_in()
        except (smtplib.SMTPException, OSError, ValueError) as error:
            # A connection or login problem is not final, because an operator can fix it.
            raise MailNotSent(f"the mail server cannot be used: {_describe(error)}") from None
        try:
            self._send(server)
        except smtplib.SMTPResponseException as error:
            raise MailNotSent(
                f"the mail server said {_describe(error)}", error.smtp_code >= 500
            ) from None
        except (smtplib.SMTPException, OSError, ValueError) as error:
            raise MailNotSent(
                f"the connection to the mail server failed: {_describe(error)}"
            ) from None
        finally:
            server.close()

    def give_up(self) -> None:
        """Aborts `run` from another thread, by shutting down its sockets."""
        self._is_aborted = True
        # After STARTTLS the socket is a different object.
        for connection in (self._socket, None if self._smtp is None else self._smtp.sock):
            if connection is not None:
                with suppress(OSError):  # it is closed already
                    connection.shutdown(socket.SHUT_RDWR)

    def _connect_and_log_in(self) -> _SmtpClient:
        """Connects to the first address that responds, and logs in."""
        mail_address, errors = self._server_address, []
        port = mail_address.port or (SAFE_PORT if mail_address.is_safe else PORT)
        for address in _allowed_addresses(mail_address.host, port, self._rules):
            try:
                server = self._connect(address, port)
            except (smtplib.SMTPException, OSError) as error:
                errors.append(f"{address}: {_describe(error)}")
                continue
            self._smtp = server
            try:
                server.sign_on(mail_address.user, mail_address.password)
            except BaseException:
                server.close()
                raise
            return server
        raise OSError("; ".join(errors))

    def _connect(self, address: str, port: int) -> _SmtpClient:
        if self._is_aborted:
            raise TimeoutError("the delivery of the mail timed out")
        connection: socket.socket = socket.create_connection((address, port), CONNECT_SECONDS)
        self._socket = connection
        try:
            connection.settimeout(ANSWER_SECONDS)
            host, is_local = self._server_address.host, _is_local(connection)
            if self._server_address.is_safe:
                self._socket = connection = _tls_context(is_local).wrap_socket(
                    connection, server_hostname=host
                )
            return _SmtpClient(
                host, connection, is_safe=self._server_address.is_safe, is_here=is_local
            )
        except BaseException:
            connection.close()
            raise

    def _send(self, server: _SmtpClient) -> None:
        """Sends the mail to the remaining recipients. Refusing one does not affect the others."""
        code, reply = server.mail(self._sender)
        if code not in TAKEN:
            raise smtplib.SMTPResponseException(code, reply)
        refused, accepted = {}, []
        for receiver in self._remaining:
            code, reply = server.rcpt(receiver)
            if code in TAKEN:
                accepted.append(receiver)
            else:
                refused[receiver] = (code, f"{code} {_reply_text(reply)}")
        if accepted:
            connection = server.sock
            assert connection is not None
            connection.settimeout(TAKE_SECONDS)
            code, reply = server.data(self._mail.as_bytes())
            if code not in TAKEN:
                raise smtplib.SMTPDataError(code, reply)
            self.taken += accepted
        with suppress(smtplib.SMTPException, OSError):  # The outcome is already decided.
            server.putcmd("QUIT")
        if refused:
            details = "; ".join(f"{receiver}: {text}" for receiver, (_, text) in refused.items())
            is_final = all(code >= 500 and code != TOO_MANY for code, _ in refused.values())
            others = "; the other recipients were accepted" if self.taken else ""
            raise MailNotSent(f"the mail server refuses {details}{others}", is_final)


def _allowed_addresses(host: str, port: int, rules: AddressRules) -> list[str]:
    """Resolves `host` to its allowed addresses. Raises MailNotSent if there are none."""
    resolved = [str(each[4][0]) for each in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)]
    allowed = [address for address in dict.fromkeys(resolved) if rules.allow(address)]
    if not allowed:
        raise MailNotSent(
            f"the mail server {host} does not resolve to an allowed address; the node setting "
            f"alerts_to allows only: {rules}"
        )
    return allowed


def _is_local(connection: socket.socket) -> bool:
    """Returns whether the socket is connected to this machine, and so cannot be intercepted."""
    local_address, peer_address = connection.getsockname()[0], connection.getpeername()[0]
    return bool(local_address == peer_address) or peer_address.startswith("127.")


def _tls_context(is_local: bool) -> ssl.SSLContext:
    context = ssl.create_default_context()
    if is_local:  # Local mail servers usually have self-signed certificates.
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def _describe(error: Exception) -> str:
    if isinstance(error, smtplib.SMTPResponseException):
        return f"{error.smtp_code} {_reply_text(error.smtp_error)}"
    return str(error) or type(error).__name__


def _reply_text(reply: bytes | str) -> str:
    text = reply.decode(errors="replace") if isinstance(reply, bytes) else reply
    return f"{_single_line(text):.300}"


class _Utf8(str):
    """A string that always encodes as UTF-8 (RFC 4616), although smtplib asks for ASCII."""

    def encode(self, encoding: str = "", errors: str = "strict") -> bytes:
        return super().encode("utf-8", errors)


class _SmtpClient(smtplib.SMTP):
    """An SMTP client on an existing socket, whose address the caller has already checked."""

    def __init__(
        self, host: str, connection: socket.socket, *, is_safe: bool, is_here: bool
    ) -> None:
        super().__init__(timeout=ANSWER_SECONDS)
        self._host = host  # The name for certificate verification.
        self._is_tls, self._is_local = is_safe, is_here
        self.sock, self.file = connection, None
        code, reply = self.getreply()
        if code != 220:
            raise smtplib.SMTPConnectError(code, reply)
        self.ehlo_or_helo_if_needed()

    def sign_on(self, user: str, password: str) -> None:
        if not self._is_tls and self.has_extn("starttls"):
            self.starttls(context=_tls_context(self._is_local))
            self.ehlo_or_helo_if_needed()
            self._is_tls = True
        if user:
            if not self._is_tls and not self._is_local:
                raise ValueError(
                    "the mail server offers no encryption, so the password would be sent in "
                    "plain text"
                )
            self.login(user, _Utf8(password))

    def auth(
        self, mechanism: str, authobject: Any, *, initial_response_ok: bool = True
    ) -> tuple[int, bytes]:
        def in_utf8(challenge: bytes | None = None) -> str | None:
            reply = authobject(challenge)
            return None if reply is None else _Utf8(reply)

        return super().auth(mechanism, cast(Any, in_utf8), initial_response_ok=initial_response_ok)
