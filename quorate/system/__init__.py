"""Access to the operating system and to other systems, for both the nodes and the SDK.

    outgoing      HTTP requests and mail to addresses that users supply
    file_stores   S3, SFTP and the other stores of fsspec
    the rest      forks, descriptors, disk syncs and temporary folders

These modules are not public API. Programs import the HTTP client from `quorate.wire.outgoing`.

Invariant, which `.importlinter` checks: this package imports nothing else from Quorate.
"""
