"""The attributes of `Client`, such as `client.jobs`, with one module per resource of the API.

Each class extends `base.Resource` or uses the transport directly. The blocking client runs the same
methods, so they must follow the rule in `connection.sync_async_bridge`.
"""
