"""Decrypts the encrypted values in a response for callers who may see them.

Like redaction, this works on the finished response of any route. Redaction runs first, and other
tenants' values stay encrypted. Only JSON is decrypted, because nodes exchange chunks of history in
their stored form.
"""

import asyncio

from aiohttp import web
from aiohttp.typedefs import Handler

from cluster.actors.payloads.encryption_envelopes import MARK
from cluster.actors.payloads.tenant_key_cache import DataKeys
from cluster.services.access.principals import PRINCIPAL

JSON = "application/json"
INLINE_BYTES_MAX = 64 << 10  # Larger responses are decrypted in a thread.


class DecryptionMiddleware:
    """The middleware that decrypts JSON responses."""

    def __init__(self, data_keys: DataKeys) -> None:
        self._data_keys = data_keys

    @web.middleware
    async def middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        response = await handler(request)
        if not self._data_keys.is_on or not isinstance(response, web.Response):
            return response
        body = response.body
        if isinstance(body, bytes) and MARK in body and response.content_type == JSON:
            tenant = PRINCIPAL.get().tenant
            if len(body) > INLINE_BYTES_MAX:
                response.body = await asyncio.to_thread(self._data_keys.decrypt, body, tenant)
            else:
                response.body = self._data_keys.decrypt(body, tenant)
        return response
