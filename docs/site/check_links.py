"""Fails if a built site has a dead link or anchor, or loads anything from the network.

Usage: check_links.py FOLDER

Sphinx checks the links that it resolves itself; this also covers raw HTML and generated pages. Links to other
sites are not followed.
"""

import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    def __init__(self, path):
        super().__init__()
        self.anchors = {""}
        self.links = set()
        self.feed(path.read_text())

    def handle_starttag(self, tag, attributes):
        for name, value in attributes:
            if name == "id":
                self.anchors.add(value)
            elif name in ("href", "src"):
                self.links.add((tag, value))


def errors(site):
    pages = {path: Page(path) for path in site.rglob("*.html")}
    for path, page in pages.items():
        for tag, link in sorted(page.links):
            url = urlsplit(link)
            target = (path.parent / unquote(url.path)).resolve() if url.path else path
            if url.scheme or url.netloc:
                if url.netloc and tag != "a":
                    yield f"{path}: needs the network for {link}"
            elif not target.is_file() or not target.is_relative_to(site):
                yield f"{path}: dead link to {link}"
            elif target in pages and unquote(url.fragment) not in pages[target].anchors:
                yield f"{path}: dead anchor in {link}"


if __name__ == "__main__":
    sys.exit("\n".join(errors(Path(sys.argv[1]).resolve())) or None)
