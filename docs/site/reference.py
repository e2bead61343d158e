"""Writes the pages of the API reference: one for each C++ header, and one for each section of tutti.h.

The headers have plain comments without Doxygen commands. Doxygen therefore reads copies, in which the
declarations of each page form a group. The comment before `namespace tutti`, or the one that starts with
`// ----`, becomes the introduction of that page.
"""

import re
import shutil
import subprocess
import textwrap
from pathlib import Path

HERE = Path(__file__).resolve().parent
INCLUDE = HERE.parents[1] / "include"
# These come first, in reading order; all other headers follow.
MAIN_HEADERS = ["session", "communicator", "reducer", "synchronizer", "membership"]


def toctree(pages, *options):
    return "\n".join(["", "```{toctree}", *options, "", *pages, "```", ""])


def first_comment(header):
    return re.search(r"(^///.*\n)+", header, re.M)[0]


def with_page_links(declarations):
    """Links the guides that the comments of declarations name. Doxygen leaves the target to the browser."""
    return re.sub(r"(docs/[\w/-]+|SECURITY)\.md", r'<a href="../../\1.html">\g<0></a>', declarations)


def as_markdown(comment, language):
    """Removes the slashes from a comment, links the pages that it names, and fences its indented examples."""
    text = re.sub(r"^///? ?", "", comment, flags=re.M)
    text = re.sub(r"docs/[\w/-]+\.md", r"[\g<0>](../../\g<0>)", text)
    return re.sub(
        r"(?<=\n\n)(\n?    .*\n)+", lambda example: f"```{language}\n{textwrap.dedent(example[0])}```\n", text
    )


def grouped(group, declarations):
    return f"/// @defgroup {group} {group}\n/// @{{\n\n{with_page_links(declarations)}\n/// @}}\n"


def page(title, header, introduction, group):
    return (
        f"# {title}\n`#include <{header}>`\n\n{introduction}\n```{{doxygengroup}} {group}\n:content-only:\n"
        "```\n"
    )


def member_group(section):
    """Turns a `// ---- Title. Text` section of a class into a Doxygen member group."""
    text = section["text"].replace("  //", "  ///")
    return f"  /// @name {section['title']}\n  ///{text}  /// @{{\n{section['members']}  /// @}}\n\n"


def cpp_files():
    others = {header.stem for header in INCLUDE.glob("tutti/*.hpp")} - {*MAIN_HEADERS, "tutti", "export"}
    names = MAIN_HEADERS + sorted(others)
    for name in names:
        header = (INCLUDE / f"tutti/{name}.hpp").read_text()
        comment, body = re.search(
            r"((?:^///[^\n]*\n)*)^namespace tutti \{\n(.*)^\}", header, re.M | re.S
        ).groups()
        # Nested namespaces are internal.
        body = re.sub(r"^namespace (\w+) \{.*?^\}  // namespace \1\n", "", body, flags=re.M | re.S)
        body = re.sub(
            r"  // ---- (?P<title>[^.\n]+)\.?(?P<text>.*?\n)(?P<members>\n.*?)(?=  // ----| private:)",
            member_group,
            body,
            flags=re.S,
        )
        yield f"doxygen/{name}.hpp", f"namespace tutti {{\n{grouped(f'cpp_{name}', body)}}}\n"
        yield (
            f"reference/cpp/{name}.md",
            page(f"{name}.hpp", f"tutti/{name}.hpp", as_markdown(comment, "cpp"), f"cpp_{name}"),
        )
    overview = as_markdown(first_comment((INCLUDE / "tutti/tutti.hpp").read_text()), "cpp")
    yield (
        "reference/cpp/index.md",
        (
            "# C++ reference\nAll names are in the namespace `tutti`. "
            "For a guide, see [](../../docs/guides/cpp.md).\n\n"
            f"`#include <tutti/tutti.hpp>`\n\n{overview}{toctree(names, ':maxdepth: 1')}"
        ),
    )


def c_sections():
    """Yields the header, title, introductory comment and declarations of each page."""
    for section in (
        (INCLUDE / "tutti.h").read_text().split("#pragma GCC visibility pop")[0].split("// ---- ")[1:]
    ):
        comment, declarations = section.split("\n\n", 1)
        title, summary, details = re.match(r"([^:.\n]+)[:. ]*([^\n]*)(.*)", comment, re.S).groups()
        sentence = f"{summary[0].upper()}{summary[1:].rstrip('.')}." if summary else ""
        yield "tutti.h", title, f"{sentence}{details}\n", declarations
    header = (INCLUDE / "tutti_mpi.h").read_text()
    yield (
        "tutti_mpi.h",
        "MPI programs",
        first_comment(header),
        header.split('#include "tutti.h"')[1].split("#endif")[0],
    )


def c_files():
    names = []
    for header, title, comment, declarations in c_sections():
        name = re.sub(r"\W+", "_", title.split(",")[0].lower())
        names.append(name)
        yield f"doxygen/{name}.h", grouped(f"c_{name}", declarations)
        yield f"reference/c/{name}.md", page(title, header, as_markdown(comment, "c"), f"c_{name}")
    overview = as_markdown(first_comment((INCLUDE / "tutti.h").read_text()), "c")
    yield (
        "reference/c/index.md",
        f"# C reference\n{overview}\nFor a guide, see [](../../docs/reference/c-api.md).\n"
        f"{toctree(names, ':maxdepth: 1')}",
    )


def write(folder):
    for name, content in (*cpp_files(), *c_files()):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(content)
    shutil.copy(HERE / "python.rst", folder / "reference")
    subprocess.run(["doxygen", HERE / "Doxyfile"], cwd=folder / "doxygen", check=True)
