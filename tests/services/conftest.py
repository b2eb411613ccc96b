"""These tests reach the services through the routes, so they share the API's fixtures."""

from tests.api.conftest import api, bugs_are_loud, node, one_document, pair, served, tenants

__all__ = ["api", "bugs_are_loud", "node", "one_document", "pair", "served", "tenants"]
