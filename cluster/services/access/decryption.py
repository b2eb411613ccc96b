"""Decrypts stored values for a service that must read them."""

from cluster.actors.node_parts import NodeParts
from cluster.services.access.principals import PRINCIPAL


def decrypt_payload(node: NodeParts, payload: bytes) -> bytes:
    """Returns the decrypted payload, for code that must inspect it. Raises DataKeyMissing."""
    data_keys = node.data_keys
    return data_keys.decrypt(payload, PRINCIPAL.get().tenant) if data_keys.is_on else payload


def decrypted_text(node: NodeParts, text: str) -> str:
    """Returns the decrypted form of a text, such as an error message."""
    data_keys = node.data_keys
    return data_keys.decrypt_text(text, PRINCIPAL.get().tenant) if data_keys.is_on else text
