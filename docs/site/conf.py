"""Sphinx settings. scripts/site runs Sphinx on the folder that pages.py has filled."""

import re
from pathlib import Path

from autoapi._mapper import Mapper
from sphinx.domains.c import CDomain
from sphinx.domains.cpp import CPPDomain

ROOT = Path(__file__).resolve().parents[2]

project = "tutti"
release = ".".join(
    re.findall(r"#define TUTTI_VERSION_[A-Z]+ (\d+)", (ROOT / "include/tutti/version.hpp").read_text())
)
extensions = [
    "myst_parser",
    "breathe",
    "sphinx.ext.autodoc",
    "sphinx.ext.napoleon",
    "autoapi.extension",
    "sphinx_copybutton",
]

myst_heading_anchors = 6  # the same anchors as on GitHub
smartquotes_action = "D"  # quotes stay straight, since they often enclose string literals
python_maximum_signature_line_length = 100
toc_object_entries_show_parents = "hide"

breathe_default_project = "tutti"
breathe_domain_by_extension = {"h": "c", "hpp": "cpp"}
breathe_default_members = ("members", "protected-members", "undoc-members")
breathe_show_include = False
breathe_show_enumvalue_initializer = True

# AutoAPI parses the sources instead of importing them, so neither PyTorch nor a build is needed.
autoapi_dirs = [str(ROOT / "bridges/torch/python/tutti_torch")]
autoapi_generate_api_docs = False
# The modules `engine` and `version` exist only in a build.
# A documented name that cannot be found is still an error.
suppress_warnings = ["autoapi.python_import_resolution"]
autodoc_member_order = "bysource"
default_role = "py:obj"

copybutton_prompt_text = "+"  # of a diff, only the new lines are copied

html_theme = "furo"
html_title = f"tutti {release}"
html_static_path = ["style.css"]
html_css_files = ["style.css"]
html_copy_source = False
html_show_copyright = False


def without_parameters(domain):
    """Keeps a function's parameters out of the search index, where each would be a separate result."""

    class Filtered(domain):
        def get_objects(self):
            for name, label, kind, *rest in super().get_objects():
                if kind not in ("functionParam", "templateParam"):
                    yield name, label, kind, *rest

    return Filtered


def in_order(find_files):
    """AutoAPI cuts a cycle of imports where it enters it.

    Unless that is __init__.py, the package loses one of its exports.
    """
    return staticmethod(lambda *arguments, **options: sorted(find_files(*arguments, **options)))


def link_guides(_app, _kind, _name, _object, _options, lines):
    """Turns docs/NAME.md in a Python docstring into a link."""
    lines[:] = [re.sub(r"\b(docs/[\w/-]+)\.md", r":doc:`\g<0> </\1>`", line) for line in lines]


def setup(app):
    Mapper.find_files = in_order(Mapper.find_files)
    app.connect("autodoc-process-docstring", link_guides)
    for domain in (CDomain, CPPDomain):
        app.add_domain(without_parameters(domain), override=True)
    app.config.breathe_projects = {"tutti": str(app.srcdir / "doxygen/xml")}
