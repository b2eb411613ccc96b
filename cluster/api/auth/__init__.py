"""Authenticates and authorizes every request.

`AuthMiddleware` turns a request's API key into a `Principal`, checks it against the route's
`RequiredPermission`, and stores it in the context variable `PRINCIPAL`. Redaction and decryption
work on the finished response, so no route can forget them.
"""
