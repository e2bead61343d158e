"""Builds the site into build-site/, compares its reference with the sources, and uses it in Chromium
(`scripts/setup --site --browser`)."""

import ast
import html
import json
import re
import shutil
import subprocess
import sys

import pytest
from programs import ROOT

pytestmark = pytest.mark.long("browser")


@pytest.fixture(scope="module")
def site():
    if not shutil.which("doxygen"):
        pytest.skip("scripts/setup --site installs the tools")
    subprocess.run([ROOT / "scripts/site"], check=True, timeout=900)
    return ROOT / "build-site"


def letters(text):
    """What is left of a comment however it is formatted."""
    return re.sub(r"\]\(https:[^)]*\)|[^A-Za-z0-9]", "", text)


def text_of(pages):
    return letters(html.unescape(re.sub(r"<[^>]*>", "", "".join(page.read_text() for page in pages))))


def test_every_public_comment_is_in_the_reference(site):
    shown = text_of(site.glob("reference/c*/*.html"))
    comments = []
    for header in set(ROOT.glob("include/**/*.h*")) - {ROOT / "include/tutti/export.hpp"}:
        public = re.sub(
            r"^namespace detail \{.*?^\}  // namespace detail|^ private:.*?^\};",
            "",
            header.read_text(),
            flags=re.M | re.S,
        )
        comments += re.findall(r"//(?:/(?! @)| ---- [^:.\n]*)(.*)", public)
    assert comments
    assert [comment for comment in comments if letters(comment).lower() not in shown.lower()] == []


def test_every_python_export_is_in_the_reference(site):
    package = ROOT / "bridges/torch/python/tutti_torch"
    exports = ast.literal_eval(
        re.search(r"__all__ = (\[.*?\])", (package / "__init__.py").read_text(), re.S)[1]
    )
    definitions = {
        getattr(node, "name", ""): node
        for file in package.rglob("*.py")
        for node in ast.parse(file.read_text()).body
    }
    shown = text_of([site / "reference/python.html"])
    for name in set(exports) - {"__version__"}:
        methods = [
            node
            for node in definitions[name].body
            if isinstance(node, ast.FunctionDef) and not node.name.startswith("_")
        ]
        for node in [definitions[name], *(methods if isinstance(definitions[name], ast.ClassDef) else [])]:
            assert letters(ast.get_docstring(node).splitlines()[0]) in shown, node.name


@pytest.mark.parametrize(
    "element, error",
    [
        ('<a href="gone.html">', "dead link"),
        ('<a href="index.html#gone">', "dead anchor"),
        ('<img src="https://example.org/a.png">', "needs the network"),
    ],
)
def test_the_link_checker_finds_errors(element, error, tmp_path):
    (tmp_path / "index.html").write_text(element)
    result = subprocess.run(
        [sys.executable, ROOT / "docs/site/check_links.py", tmp_path],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert result.returncode == 1 and error in result.stderr


def evaluate(expression, urls, folder, width=1300):
    """Opens each URL in a frame, with no network, and returns the values of a JavaScript expression in which
    `page` is its document."""
    if not shutil.which("chromium"):
        pytest.skip("scripts/setup --browser installs Chromium")
    frames = "".join(f'<iframe src="{url}" width="{width}" height="800"></iframe>' for url in urls)
    (folder / "frames.html").write_text(
        frames
        + f"""<script>onload = () => setTimeout(() => {{
      const pages = [...document.querySelectorAll('iframe')].map(frame => frame.contentDocument);
      document.body.textContent = JSON.stringify(pages.map(page => {expression}));
    }}, 2000)</script>"""
    )
    dom = subprocess.run(
        [
            *"chromium --headless --no-sandbox --disable-gpu".split(),
            *("--allow-file-access-from-files", "--host-resolver-rules=MAP * ~NOTFOUND"),
            *("--virtual-time-budget=5000", f"--user-data-dir={folder}/profile"),
            *("--dump-dom", (folder / "frames.html").as_uri()),
        ],
        capture_output=True,
        text=True,
        check=True,
        timeout=240,
    ).stdout
    return json.loads(html.unescape(re.search("<body>(.*)</body>", dom, re.S)[1]))


def test_search_finds_guides_and_all_three_apis(site, tmp_path):
    expected = {
        "authenticate": "docs/guides/clusters.html",
        "allgather_strings": "reference/cpp/communicator.html",
        "tutti_iallreduce": "reference/c/collectives.html",
        "symmetric_zeros": "reference/python.html",
    }
    found = evaluate(
        "page.querySelector('ul.search a')?.getAttribute('href').split('#')[0]",
        [f"{site.as_uri()}/search.html?q={query}" for query in expected],
        tmp_path,
    )
    assert dict(zip(expected, found)) == expected


def test_pages_fit_a_phone_and_show_their_images(site, tmp_path):
    pages = [
        "index",
        "ARCHITECTURE",
        "docs/reference/methods",
        "docs/guides/profiling",
        "reference/cpp/communicator",
        "reference/c/reducer",
        "reference/python",
    ]
    seen = evaluate(
        """({overflow: page.documentElement.scrollWidth - page.documentElement.clientWidth,
                         broken: [...page.images].filter(image => !image.naturalWidth).length})""",
        [f"{site.as_uri()}/{page}.html" for page in pages],
        tmp_path,
        width=360,
    )
    assert dict(zip(pages, seen)) == {page: {"overflow": 0, "broken": 0} for page in pages}


def test_the_first_example_is_whole_and_can_be_copied(site, tmp_path):
    seen = evaluate(
        """({hidden: page.querySelector('pre').scrollWidth - page.querySelector('pre').clientWidth,
                         copies: !!page.querySelector('pre + .copybtn')})""",
        [f"{site.as_uri()}/{page}.html" for page in ("index", "docs/guides/pytorch")],
        tmp_path,
    )
    assert seen == [{"hidden": 0, "copies": True}] * 2
