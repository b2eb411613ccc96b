"""lxml has a default parser for each thread, and returns subclasses of `str`."""

from pathlib import Path

from lxml import etree

from ..declaration import sample

FEED = "<feed>\n  <item price='3'>Tea</item>\n  <item price='4'>Käse</item>\n</feed>"
TO_LIST = etree.XSLT(
    etree.XML(
        """<stylesheet version="1.0" xmlns="http://www.w3.org/1999/XSL/Transform">
        <output method="text" encoding="utf-8"/>
        <template match="item"><value-of select="."/>;</template>
        </stylesheet>"""
    )
)
etree.set_default_parser(etree.XMLParser(remove_blank_text=True))


@sample(args=(FEED,))
def transform_feed(folder: str, feed: str):
    tree = etree.fromstring(feed, etree.XMLParser())
    Path(folder, "items.txt").write_bytes(bytes(TO_LIST(tree)))
    return {"names": tree.xpath("//item/text()"), "total": tree.xpath("sum(//@price)")}


@sample(args=(FEED,))
def compact_with_the_default_parser(folder: str, feed: str) -> str:
    return etree.tostring(etree.fromstring(feed), encoding="unicode")
