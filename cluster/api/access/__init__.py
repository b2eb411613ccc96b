"""Authentication, authorization, tenants, secrets and the audit log.

`AuthMiddleware` turns a request's API key into a `Principal`, checks it against the route's
`RequiredPermission`, and stores it in the context variable `PRINCIPAL`. A tenant exists only as a
prefix of names, which this package adds to requests and removes from responses. Redaction and
decryption work on the finished response, so no route can forget them."""
