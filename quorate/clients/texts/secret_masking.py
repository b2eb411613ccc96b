"""Masks credentials in URLs, and the values of secrets, in arbitrary text.

Proxy passwords and presigned URLs would otherwise end up in errors and logs, which many people can
read.

A false match is harmless in a log or an error, so `SecretMask` also hides each part of a secret
that looks generated. In data, a false match would stop a job or change a value, and a public id
looks generated too. So `CredentialMask` finds only these texts, if they have at least 8 characters:

* the whole secret;
* a password: that of a URL, or the value of a field whose name ends with `password`, `passwd`,
  `passphrase`, `pass`, `pwd`, `secret`, `token`, `api_key`, `secret_key`, `secret_access_key` or
  `private_key`.

A part looks generated unless it reads like a name: a host name or mail address in lower case, or
only words and numbers. A word has up to 15 letters and may end with two digits. A number has up to
12 digits.
"""

import json
import re
from base64 import b64encode
from collections.abc import Iterable, Iterator, Sequence
from itertools import filterfalse
from typing import Any
from urllib.parse import quote, quote_plus, unquote

import msgspec

from ...wire.parsing.url_credential_masking import HIDDEN, mask_url_credentials

mask_urls = mask_url_credentials


SECRETS_MAX = 1_000  # the oldest are forgotten
SEARCHED_PREFIXES_MAX = (
    100  # Up to this many prefixes are searched one by one. With more, the text is scanned.
)


class SecretMask:
    """Hides known secrets in text, in all their common encodings.

    One thread may add secrets while other threads mask text, so loops iterate over copies.
    """

    def __init__(self, secrets: Iterable[str] = ()) -> None:
        self._secrets: dict[str, None] = {}
        self.knows_any = False  # Whether any secret was added. It is read for each finished job.
        self._max_length = 0
        # The strings to hide, indexed by prefix and by suffix. A regular expression with hundreds
        # of alternatives would take seconds.
        self._by_prefix: dict[str, dict[str, None]] = {}
        self._by_suffix: dict[str, dict[str, None]] = {}
        # The lengths of the strings in `_by_prefix`, longest first.
        self._lengths_by_prefix: dict[str, list[int]] = {}
        self.add(secrets)

    def add(self, secrets: Iterable[str]) -> None:
        """Adds secrets to hide. Each must have at least FRAGMENT_CHARACTERS characters."""
        new = [each for each in dict.fromkeys(secrets) if each not in self._secrets]
        # Rebuild the index with the newest secrets.
        if len(self._secrets) + len(new) > SECRETS_MAX:
            new = [*self._secrets, *new][-max(len(new), SECRETS_MAX // 2) :]
            self._secrets, self._by_prefix, self._by_suffix, self._lengths_by_prefix = (
                {},
                {},
                {},
                {},
            )
        self.knows_any = self.knows_any or bool(new)
        for each in new:
            self._secrets[each] = None
            for form in dict.fromkeys(self._forms_of(each)):
                self._add_pattern(form)

    def _forms_of(self, secret: str) -> Iterator[str]:
        for text in {*_fragments_of(secret), *_passwords_in(secret), *_generated_parts_of(secret)}:
            yield from _forms_with_lines(text)

    def _add_pattern(self, form: str) -> None:
        prefix, suffix = form[:FRAGMENT_CHARACTERS], form[-FRAGMENT_CHARACTERS:]
        self._by_prefix.setdefault(prefix, {})[form] = None
        self._by_suffix.setdefault(suffix, {})[form] = None
        self._max_length = max(self._max_length, len(form))
        lengths = self._lengths_by_prefix.setdefault(prefix, [])
        if len(form) not in lengths:
            lengths.append(len(form))
            lengths.sort(reverse=True)

    def _candidate_offsets(self, text: str) -> list[int]:
        """Returns the offsets in `text` at which a secret may start."""
        by_prefix, size = self._by_prefix, FRAGMENT_CHARACTERS
        if len(by_prefix) > SEARCHED_PREFIXES_MAX:
            return [at for at in range(len(text) - size + 1) if text[at : at + size] in by_prefix]
        offsets = []
        for prefix in tuple(by_prefix):
            at = text.find(prefix)
            while at >= 0:
                offsets.append(at)
                at = text.find(prefix, at + 1)
        return sorted(offsets)

    def _secret_spans(self, text: str) -> Iterator[tuple[int, int]]:
        """Yields the (start, end) offsets of the secrets in `text`."""
        by_prefix, matched_until = self._by_prefix, 0
        for at in self._candidate_offsets(text):
            if at >= matched_until:
                prefix = text[at : at + FRAGMENT_CHARACTERS]
                ends = (at + length for length in self._lengths_by_prefix.get(prefix, ()))
                matched_until = next(
                    (end for end in ends if text[at:end] in by_prefix[prefix]), matched_until
                )
                if matched_until > at:
                    yield at, matched_until

    def __call__(self, text: str) -> str:
        """Returns `text` with every secret replaced by "(hidden)"."""
        if not self._secrets:
            return text
        parts, copied_until = list[str](), 0
        for start, end in self._secret_spans(text):
            parts += text[copied_until:start], HIDDEN
            copied_until = end
        return self._hide_partial_secrets("".join([*parts, text[copied_until:]]))

    def json(self, text: bytes) -> bytes:
        """Hides the secrets in JSON text, and keeps the JSON valid."""
        if not self._secrets:
            return text
        value = msgspec.json.decode(text)
        masked_value = self._masked_value(value)
        return text if masked_value == value else msgspec.json.encode(masked_value)

    def _masked_value(self, value: Any) -> Any:
        if isinstance(value, str):
            return self(value)
        if isinstance(value, dict):
            return {self(name): self._masked_value(inner) for name, inner in value.items()}
        if isinstance(value, list):
            return [self._masked_value(inner) for inner in value]
        if isinstance(value, int | float) and any(self._secret_spans(str(value))):
            return HIDDEN
        return value

    def _hide_partial_secrets(self, text: str) -> str:
        """Hides a secret that is cut off by an end of `text` or by an ellipsis."""
        return "".join(map(self._hide_at_ends, _ELLIPSIS.split(text)))

    def _hide_at_ends(self, text: str) -> str:
        """Hides a partial secret at either end of `text`, which may have been truncated."""
        size = FRAGMENT_CHARACTERS
        for at in range(max(len(text) - self._max_length, 0), len(text) - size + 1):
            forms = tuple(self._by_prefix.get(text[at : at + size], ()))
            if any(form.startswith(text[at:]) for form in forms):
                text = text[:at] + HIDDEN
                break
        for at in range(min(len(text), self._max_length), size - 1, -1):
            forms = tuple(self._by_suffix.get(text[at - size : at], ()))
            if any(form.endswith(text[:at]) for form in forms):
                return HIDDEN + text[at:]
        return text


class OutputMask(SecretMask):
    """Masks another program's output, which code may read. Unlike `SecretMask`, it keeps the parts
    that only look generated, and a password that is one word or number."""

    def _forms_of(self, secret: str) -> Iterator[str]:
        passwords = filterfalse(_COMMON_VALUE.fullmatch, _passwords_in(secret))
        for text in {*_fragments_of(secret), *passwords}:
            yield from _forms_with_lines(text)

    def _hide_partial_secrets(self, text: str) -> str:
        return self._hide_at_ends(text)


class CredentialMask(SecretMask):
    """Hides only whole secrets and the passwords in them, but no part that ordinary data may
    contain too, such as a host or an account's id."""

    def __init__(self, secrets: Sequence[str]) -> None:
        whole = [secret.strip() for secret in secrets]
        self._credentials = {each for secret in secrets for each in _passwords_in(secret)}
        # A secret that is a single key counts even if it is truncated. The start of a URL does not.
        self._credentials.update(each for each in whole if each in _generated_parts_of(each))
        super().__init__([*whole, *self._credentials])

    def _forms_of(self, secret: str) -> Iterator[str]:
        for variant in {secret, secret.replace("\\n", "\n")}:
            if len(variant) >= FRAGMENT_CHARACTERS:
                yield from _escaped_forms(variant)
                yield from _as_base64(variant)

    def _hide_partial_secrets(self, text: str) -> str:
        """Hides all of `text` if a truncated credential is at either end."""
        size = TRUNCATED_CHARACTERS
        if len(text) < size:
            return text
        for credential in self._credentials:
            start = text.rfind(credential[:size])
            if start >= 0 and len(credential) > size and credential.startswith(text[start:]):
                return HIDDEN
            start = credential.find(text[:size])
            if start >= 0 and text.startswith(credential[start:]):
                return HIDDEN
        return text


class UncommonCredentialMask(CredentialMask):
    """Like `CredentialMask`, but a credential that is one word or number, such as `password`, may
    be a coincidence. It is hidden only if it is a whole secret, and is all of a value."""

    def __init__(self, secrets: Sequence[str]) -> None:
        self._whole = {each for each in map(str.strip, secrets) if len(each) >= FRAGMENT_CHARACTERS}
        super().__init__(secrets)

    def _forms_of(self, secret: str) -> Iterator[str]:
        if not _COMMON_VALUE.fullmatch(secret):
            yield from super()._forms_of(secret)

    def _masked_value(self, value: Any) -> Any:
        is_whole = isinstance(value, str) and value in self._whole
        return HIDDEN if is_whole else super()._masked_value(value)


# -- secret encodings ------------------------------------------------------------------------------
# Lists the encodings in which a secret may appear in output: JSON, repr, URL, HTML and base64.
#
# Parts of a secret count too, such as the lines of a PEM key or the values in a JSON document.

FRAGMENT_CHARACTERS = 8  # Shorter fragments of a secret are not masked.
TRUNCATED_CHARACTERS = 16  # Data may contain a shorter start or end of a credential.
WRAPPED_AT = 76  # `base64` and mail break lines there
PLAIN_FIELDS = ("type",)  # such as "service_account"

_ESCAPE = re.compile(r"\\(?:u([0-9a-f]{4})|.)")
_URL_PASSWORD = re.compile(r'://[^\s/:@"]*:([^\s/@"]+)@')
_PASSWORD_NAME = (
    r"(?i)(?:pass(?:word|wd|phrase)?|pwd|secret|token|(?:api|private|secret(?:.?access)?).?key)s?"
)
_PASSWORD_FIELD = re.compile(_PASSWORD_NAME + "$")
_PASSWORD_SETTING = re.compile(_PASSWORD_NAME + r""" *[=:] *('[^']*'|"[^"]*"|[^\s;&]+)""")
# A key may contain `/` and `@`, but they also delimit a key in a URL. So both splits count.
_SEPARATOR = re.compile(r"""://[^\s/?;,]*/?|\\n|[\s;&=?,:"']""")
_URL_SEPARATOR = re.compile(r"""\\n|[\s;&=?,:"'/@]""")
_ELLIPSIS = re.compile(r"(\.{3,}|…)")
_HOST = re.compile(r"[a-z0-9.@-]+\.[a-z]{2,}")
_WORD_OR_NUMBER = re.compile(r"([A-Z]{,15}|[a-z]{,15}([A-Z][a-z]{2,15})*)\d{,2}|\d{,12}")
_COMMON_VALUE = re.compile(r"[A-Za-z][a-z]{,11}|[A-Z]{,12}|\d{,12}")
_MARKUP = re.compile("[<>&]")
_MARKUP_AND_MORE = re.compile(r"""\\"|[<>&'+`]""")


def _fragments_of(secret: str) -> list[str]:
    """Returns the secret, and the strings of a JSON secret other than its URLs."""
    return [secret, *(value for _, value in _json_strings_in(secret) if "://" not in value)]


def _forms_with_lines(text: str) -> Iterator[str]:
    """Yields the encodings of `text` and of its lines, possibly with duplicates. Each has at least
    FRAGMENT_CHARACTERS characters."""
    if len(text) < FRAGMENT_CHARACTERS:
        return
    # Environment variables often hold escaped line breaks.
    for variant in {text, text.replace("\\n", "\n")}:
        for part in {variant, *variant.splitlines()}:
            if len(part) >= FRAGMENT_CHARACTERS:
                yield from _escaped_forms(part)
        yield from _as_base64(variant)


def _fields_of(secret: str) -> list[tuple[str, str]]:
    return list(_json_strings_in(secret)) or [("", secret)]


def _passwords_in(secret: str) -> Iterator[str]:
    """Yields the passwords of a secret's URLs, and the values that are named as credentials."""
    fields = _fields_of(secret)
    passwords = [value.strip() for name, value in fields if _PASSWORD_FIELD.search(name)]
    for _, value in fields:
        passwords += _URL_PASSWORD.findall(value)
        passwords += (each.strip("'\"") for each in _PASSWORD_SETTING.findall(value))
    for password in passwords:
        is_also_a_name = secret.count(password) > passwords.count(password)  # postgres:postgres
        if not (is_also_a_name and _reads_like_a_name(password)):
            yield from (password, unquote(password))


def _generated_parts_of(secret: str) -> Iterator[str]:
    """Yields the parts of a secret that do not read like a name."""
    for _, value in _fields_of(secret):
        for part in {*_SEPARATOR.split(value), *_URL_SEPARATOR.split(value)}:
            if not _reads_like_a_name(part):
                yield from (part, unquote(part))


def _reads_like_a_name(text: str) -> bool:
    """Returns whether `text` is a host, or has only words and numbers, unlike a generated key."""
    if _HOST.fullmatch(text):
        return True
    return all(_WORD_OR_NUMBER.fullmatch(each) for each in re.findall("[A-Za-z0-9]+", text))


def _json_strings_in(secret: str) -> Iterator[tuple[str, str]]:
    """Yields the string values of a JSON secret, each after its field's name."""
    if not secret.lstrip().startswith(("{", "[")):
        return
    try:
        stack: list[tuple[str, Any]] = [("", msgspec.json.decode(secret))]
    except msgspec.DecodeError, RecursionError:
        return
    while stack:
        field, value = stack.pop()
        if isinstance(value, dict):
            stack += ((name, inner) for name, inner in value.items() if name not in PLAIN_FIELDS)
        elif isinstance(value, list):
            stack += ((field, inner) for inner in value)
        elif isinstance(value, str) and len(value) >= FRAGMENT_CHARACTERS:
            yield field, value


def _escaped_forms(part: str) -> Iterator[str]:
    import html  # Imported late, because it loads a large table of entities.

    yield part
    for text in _as_json(part):
        yield text
        yield from _json_escaped(text)  # JSON that is nested in a JSON log line.
    yield repr(part)[1:-1]
    yield repr(part.encode())[2:-1]
    yield from (quote(part), quote(part, safe=""), quote_plus(part))
    yield from (html.escape(part), html.escape(part, quote=False))


def _json_escaped(text: str) -> tuple[str, str]:
    return msgspec.json.encode(text)[1:-1].decode(), json.dumps(text)[1:-1]


def _as_json(part: str) -> set[str]:
    """Returns the ways in which the JSON encoders of common languages escape `part`."""
    plain, ascii_only = _json_escaped(part)
    upper = _ESCAPE.sub(_with_uppercase_hex, ascii_only)  # Java
    return {
        plain,
        ascii_only,
        upper,
        plain.replace("/", "\\/"),
        ascii_only.replace("/", "\\/"),  # PHP
        _MARKUP.sub(lambda match: f"\\u{ord(match[0]):04x}", plain),  # Go
        _MARKUP_AND_MORE.sub(lambda match: f"\\u{ord(match[0][-1]):04X}", upper),  # .NET
    }


def _with_uppercase_hex(escape: re.Match[str]) -> str:
    return f"\\u{escape[1].upper()}" if escape[1] else escape[0]


def _as_base64(text: str) -> Iterator[str]:
    """Yields the base64 forms of `text` at all three alignments, as in `Basic user:password`.
    Characters at the edges are dropped, because they depend on the neighbouring bytes."""
    raw = text.encode()
    for alignment in range(3):
        encoded = b64encode(b" " * alignment + raw).decode().rstrip("=")
        stable_part = encoded[
            (0, 2, 3)[alignment] : len(encoded) - bool((alignment + len(raw)) % 3)
        ]
        if len(stable_part) < FRAGMENT_CHARACTERS:
            continue
        yield stable_part
        yield stable_part.translate({ord("+"): "-", ord("/"): "_"})
        if not alignment:
            wrapped = (
                stable_part[at : at + WRAPPED_AT] for at in range(0, len(stable_part), WRAPPED_AT)
            )
            yield from (line for line in wrapped if len(line) >= FRAGMENT_CHARACTERS)
