"""Tests how the dashboard is served: to browsers only, small, and with a strict CSP."""

import gzip
import re

import pytest

from cluster.api.dashboard.static_pages import ASSET_NAMES, STATIC
from cluster.api.http.static_files import load_compressed

BROWSER = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}
BYTES_MAX = 145_000


async def test_a_browser_gets_the_page_and_other_clients_get_404(api):
    page = await api("GET", "/", **BROWSER)
    assert page.status == 200 and page.headers["Content-Type"] == "text/html; charset=utf-8"
    for accept in ("*/*", "application/json"):
        answer = await api("GET", "/", Accept=accept)
        assert (answer.status, answer.code) == (404, "not_found")
        assert "does not accept HTML" in answer.json["detail"]


async def test_the_content_security_policy_allows_only_own_assets(api):
    page = await api("GET", "/", **BROWSER)
    policy = dict(
        rule.split(" ", 1) for rule in page.headers["Content-Security-Policy"].split("; ")
    )
    assert policy["default-src"] == "'none'"
    assert {policy[f"{kind}-src"] for kind in ("script", "style", "img", "connect")} == {"'self'"}
    assert policy["require-trusted-types-for"] == "'script'"
    text = page.raw.decode()
    assert not re.search(r"<script(?![^>]+src=)|<style|\s(on\w+|style)=", text)
    links = re.findall(r'(?:src|href)="([^"]+)"', text)
    assert links and all(link.startswith("/dashboard/") for link in links)
    for link in links:
        part = await api("GET", link)
        assert part.status == 200 and part.headers["X-Content-Type-Options"] == "nosniff"


def test_the_page_is_small_and_never_inserts_raw_html():
    parts = {name: (STATIC / name).read_bytes() for name in [*ASSET_NAMES, "index.html"]}
    sent = {name: load_compressed(STATIC / name).body for name in parts}
    assert sum(map(len, sent.values())) < BYTES_MAX
    libraries = {"preact.js", "hooks.js", "htm.js", "lossless-json.js"}
    assert all(gzip.decompress(sent[name]) == parts[name] for name in libraries)
    for name in parts.keys() - libraries:
        assert not re.search(rb"innerHTML|outerHTML|insertAdjacent|document\.write", parts[name])
        addresses = re.findall(rb"https?://[^\s\"'`]+", parts[name])
        assert set(addresses) <= {b"http://www.w3.org/2000/svg"}, name


async def test_an_unchanged_asset_is_not_sent_again(api):
    part = await api("GET", "/dashboard/main.js")
    again = await api("GET", "/dashboard/main.js", If_None_Match=part.headers["ETag"])
    assert (again.status, again.raw) == (304, b"")
    assert (await api("GET", "/dashboard/index.html")).code == "not_found"


@pytest.mark.parametrize(
    ("site", "status"), [("same-origin", 201), ("cross-site", 403), ("same-site", 403)]
)
async def test_only_same_origin_pages_may_write(api, site, status):
    """This also holds behind a proxy that rewrites the Host header."""
    proxied = {"Origin": "https://jobs.example", "Sec-Fetch-Site": site}
    assert (await api("POST", "/v1/jobs", {"name": "t"}, **proxied)).status == status
    bare = {"Sec-Fetch-Site": site}
    assert (await api("POST", "/v1/jobs", {"name": "t"}, **bare)).status == status
