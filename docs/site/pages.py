"""Collects the pages of the site in a folder, for Sphinx. Usage: pages.py FOLDER

The Markdown files are written to be read in the repository, so they link to source files and folders. Each
such target becomes a page of its own, which keeps the site self-contained.
"""

import os
import re
import shutil
import sys
from pathlib import Path

from pygments.lexers import find_lexer_class_for_filename

import reference

ROOT = Path(__file__).resolve().parents[2]

INDEX = ROOT / "docs/README.md"
API_PAGES = ["reference/cpp/index", "reference/c/index", "reference/python"]
MAIN_PAGES = [
    *(ROOT / f"{name}.md" for name in ("README", "ARCHITECTURE", "CONTRIBUTING", "CHANGELOG", "SECURITY")),
    *sorted(ROOT.glob("docs/**/*.md")),
]
IMAGE_SUFFIXES = (".svg", ".png")
# Code is matched first, so that a C++ lambda is not mistaken for a link.
CODE_OR_LINK = re.compile(
    r"^```.*?^```|`[^`\n]*`|\[(?P<label>[^\[\]]*)\]\((?P<path>[^)#:\s]+)(?P<anchor>#[^)]*)?\)", re.M | re.S
)
UNLISTED = "---\norphan: true\nnosearch: true\n---\n"


def site_path(source):
    """Where a file or folder of the repository goes, relative to the root of the site."""
    path = source.relative_to(ROOT)
    if path == Path("README.md"):
        return Path("index.md")
    if path.suffix in (".md", *IMAGE_SUFFIXES):
        return path
    # Web servers hide names such as .ci.
    return Path("source", *(part.lstrip(".") for part in Path(f"{path}.md").parts))


def navigation():
    """Returns the groups of the sidebar, which are the sections of the index, and the API reference.

    Sphinx reports an error for a page of docs/ that the index does not list.
    """
    groups = {"tutti": ["Overview <self>", "All pages <docs/README>"]}
    for section in INDEX.read_text().split("\n## ")[1:]:
        groups[section.partition("\n")[0]] = [
            f"{title.replace('`', '')} <{os.path.normpath(f'docs/{page}')}>"
            for title, page in re.findall(r"^- \[(.+?)\]\((.+?)\.md\)", section, re.M)
        ]
    return {**groups, "API reference": API_PAGES}


def markdown(source):
    """The page for a file or folder. Its links are relative to the parent folder of `source`."""
    if source == ROOT / "README.md":
        sidebar = "".join(
            reference.toctree(pages, ":hidden:", f":caption: {group}")
            for group, pages in navigation().items()
        )
        return source.read_text() + sidebar
    if source.suffix == ".md":
        return ("" if source in MAIN_PAGES else UNLISTED) + source.read_text()
    heading = f"{UNLISTED}# `{source.relative_to(ROOT)}`\n"
    if source.is_dir():
        names = sorted(
            child.name for child in source.iterdir() if not child.name.startswith((".", "__pycache__"))
        )
        return heading + "".join(f"- [`{name}`]({source.name}/{name})\n" for name in names)
    lexer = find_lexer_class_for_filename(source.name)
    return (
        f"{heading}````{{code-block}} {lexer.aliases[0] if lexer else 'text'}\n:force:\n\n"
        f"{source.read_text()}\n````\n"
    )


def add(source, folder):
    """Adds a file or folder to the site, along with everything that it links to."""
    page = folder / site_path(source)
    if page.exists():
        return
    page.parent.mkdir(parents=True, exist_ok=True)
    if source.suffix in IMAGE_SUFFIXES:
        shutil.copy(source, page)
        return
    targets = []

    def redirect(link):
        if not link["path"]:
            return link[0]
        target = (source.parent / link["path"]).resolve()
        if not target.exists() or not target.is_relative_to(ROOT):
            sys.exit(f"{source.relative_to(ROOT)}: dead link to {link['path']}")
        targets.append(target)
        # Sphinx fills in the title of the target.
        label = "" if re.fullmatch(r"\S+\.md", link["label"]) else link["label"]
        return f"[{label}]({os.path.relpath(folder / site_path(target), page.parent)}{link['anchor'] or ''})"

    page.write_text(CODE_OR_LINK.sub(redirect, markdown(source)))
    for target in targets:
        add(target, folder)


if __name__ == "__main__":
    output = Path(sys.argv[1])
    for main_page in MAIN_PAGES:
        add(main_page, output)
    reference.write(output)
