"""Saves the requests and responses in errors of httpx, requests, aiohttp and urllib.

They are restored as objects of the same library. Credentials are left out: the values of all
request headers but a few harmless ones, request bodies, cookies, and passwords in URLs.
"""

import re
from collections.abc import Callable, Iterable
from importlib import import_module
from typing import Any

from .unsaved_error_fields import Place, Unsavable, mark_missing
lazy from .exception_field_encoding import FieldEncoder

REDACTED = "[redacted]"
HARMLESS_REQUEST_HEADERS = frozenset(
    (
        "accept",
        "accept-encoding",
        "accept-language",
        "connection",
        "content-length",
        "content-type",
        "host",
        "idempotency-key",
        "traceparent",
        "user-agent",
        "x-request-id",
    )
)
CREDENTIAL_HEADER = re.compile(
    r"(proxy-)?authorization|(set-)?cookie2?|([\w-]+-)?api-key|[\w-]+-(token|secret)", re.IGNORECASE
)
USER_INFO = re.compile(r"(?<=://)[^/?#]*@")
HTTPX = ("httpx", "httpx2")
MAY_BE_SECRET = "it may contain credentials"
NOT_KEPT = "only the last response is saved"


def without_credential(name: Any, value: Any) -> Any:
    """Returns the value of a header or mapping item, redacted if its name suggests a credential."""
    is_text = isinstance(name, str) and isinstance(value, (str, bytes))
    return REDACTED if is_text and CREDENTIAL_HEADER.fullmatch(name) else value


def _redacted_url(url: Any) -> str | None:
    return None if url is None else USER_INFO.sub("", str(url), count=1)


def _redacted_headers(items: Iterable[tuple[Any, Any]]) -> list[list[Any]]:
    return [[str(name), without_credential(name, str(value))] for name, value in items]


def _request_headers(items: Iterable[tuple[Any, Any]]) -> list[list[Any]]:
    """Redacts all but known harmless headers, because any header may carry a key."""
    return [
        [str(name), value if str(name).lower() in HARMLESS_REQUEST_HEADERS else REDACTED]
        for name, value in items
    ]


def save(value: Any, saver: FieldEncoder) -> tuple[str, Any] | None:
    """Converts an object of an HTTP library, such as a response, to a type tag and a JSON value.
    Returns None for any other value."""
    for base in type(value).__mro__:
        library = base.__module__.partition(".")[0]
        kind = f"{'httpx' if library in HTTPX else library}.{base.__name__}"
        if kind in _SAVERS:
            saved = saver.save({"library": library, **_SAVERS[kind](value)})
            if kind.endswith(".Response"):
                saved |= _save_body(value, saver)
            return kind, saved
    return None


def _save_body(response: Any, saver: FieldEncoder) -> dict[str, Any]:
    """Saves the body separately, so that a body that is too large loses neither status nor
    headers."""
    content = vars(response).get("_content")
    if not isinstance(content, bytes):
        return {"no_content": "the step had not read the body"}
    try:
        return {"content": saver.field(content)}
    except Unsavable as error:
        return {"no_content": str(error)}


def _with_body(response: Any, saved: dict[str, Any], at: Place) -> Any:
    missing = {"cookies": MAY_BE_SECRET}
    if saved["has_history"]:
        missing["history"] = NOT_KEPT
    if "content" in saved:
        response._content = saved["content"]
    else:
        missing |= dict.fromkeys(("content", "_content"), saved["no_content"])
    mark_missing(response, at, missing)
    return response


def _httpx_module(saved: dict[str, Any]) -> Any:
    return import_module(HTTPX[HTTPX.index(saved["library"])])


def _save_httpx_response(response: Any) -> dict[str, Any]:
    extensions = response.extensions
    return {
        "status": response.status_code,
        "headers": _redacted_headers(response.headers.multi_items()),
        "request": vars(response).get("_request"),
        "elapsed": vars(response).get("_elapsed"),
        "encoding": response.encoding if hasattr(response, "_content") else None,
        "extensions": {
            name: extensions[name]
            for name in ("http_version", "reason_phrase")
            if name in extensions
        },
        "has_history": bool(response.history),
    }


def _httpx_headers(saved: dict[str, Any]) -> Any:
    return _httpx_module(saved).Headers([*map(tuple, saved["headers"])], encoding="utf-8")


def _httpx_response(saved: dict[str, Any], at: Place) -> Any:
    response = _httpx_module(saved).Response(
        saved["status"], request=saved["request"], extensions=saved["extensions"]
    )
    response.headers = _httpx_headers(saved)  # Set afterwards, because the body is decoded already.
    if saved["elapsed"] is not None:
        response.elapsed = saved["elapsed"]
    if saved["encoding"]:
        response.encoding = saved["encoding"]
    return _with_body(response, saved, at)


def _save_request(request: Any) -> dict[str, Any]:
    headers = _request_headers((request.headers or {}).items())
    return {"method": request.method, "url": _redacted_url(request.url), "headers": headers}


def _httpx_request(saved: dict[str, Any], at: Place) -> Any:
    request = _httpx_module(saved).Request(saved["method"], saved["url"])
    request.headers = _httpx_headers(saved)
    mark_missing(request, at, dict.fromkeys(("content", "_content", "stream"), MAY_BE_SECRET))
    return request


def _save_requests_response(response: Any) -> dict[str, Any]:
    names = ("status_code", "reason", "encoding", "elapsed", "request")
    return {
        "fields": {name: getattr(response, name) for name in names}
        | {"url": _redacted_url(response.url)},
        "headers": _redacted_headers(response.headers.items()),
        "has_history": bool(response.history),
    }


def _requests_headers(saved: dict[str, Any], at: Place) -> Any:
    return import_module("requests.structures").CaseInsensitiveDict(saved["headers"])


def _requests_response(saved: dict[str, Any], at: Place) -> Any:
    response = import_module("requests").Response()
    vars(response).update(saved["fields"], _content_consumed=True)
    response.headers = _requests_headers(saved, at)
    return _with_body(response, saved, at)


def _requests_request(saved: dict[str, Any], at: Place) -> Any:
    request = import_module("requests").PreparedRequest()
    request.method, request.url = saved["method"], saved["url"]
    request.headers = _requests_headers(saved, at)
    mark_missing(request, at, {"body": MAY_BE_SECRET})
    return request


def _multidict(saved: dict[str, Any], at: Place) -> Any:
    multidict = import_module("multidict")
    return multidict.CIMultiDictProxy(multidict.CIMultiDict([*map(tuple, saved["headers"])]))


def _yarl_url(saved: dict[str, Any], at: Place) -> Any:
    return import_module("yarl").URL(saved["url"], encoded=True)


def _aiohttp_request(saved: dict[str, Any], at: Place) -> Any:
    url = _yarl_url(saved, at)
    return import_module("aiohttp").RequestInfo(url, saved["method"], _multidict(saved, at), url)


def _http_message(saved: dict[str, Any], at: Place) -> Any:
    message = import_module("http.client").HTTPMessage()
    for name, value in saved["headers"]:
        message[name] = value
    return message


def _save_headers(headers: Any) -> dict[str, Any]:
    return {"headers": _redacted_headers(headers.items())}


def _save_url(url: Any) -> dict[str, Any]:
    return {"url": _redacted_url(url)}


_CODECS: dict[str, tuple[Callable[[Any], dict[str, Any]], Callable[[Any, Place], Any]]] = {
    "httpx.Response": (_save_httpx_response, _httpx_response),
    "httpx.Request": (_save_request, _httpx_request),
    "httpx.Headers": (_save_headers, lambda saved, _: _httpx_headers(saved)),
    "httpx.URL": (_save_url, lambda saved, _: _httpx_module(saved).URL(saved["url"])),
    "requests.Response": (_save_requests_response, _requests_response),
    "requests.PreparedRequest": (_save_request, _requests_request),
    "requests.CaseInsensitiveDict": (_save_headers, _requests_headers),
    "aiohttp.RequestInfo": (_save_request, _aiohttp_request),
    "aiohttp.BasicAuth": (lambda _: {}, lambda *_: REDACTED),
    "multidict.CIMultiDictProxy": (_save_headers, _multidict),
    "multidict.CIMultiDict": (_save_headers, _multidict),
    "yarl.URL": (_save_url, _yarl_url),
    "http.HTTPMessage": (_save_headers, _http_message),
}
_SAVERS = {kind: each[0] for kind, each in _CODECS.items()}
RESTORERS = {kind: each[1] for kind, each in _CODECS.items()}
