"""Sphinx settings of the documentation site, which `make docs` builds.

The source folder is the root of the repository, so that the relative links of the
Markdown files work both on the site and on a Git host. The README is the home page,
and the list of pages in docs/index.md is the navigation.
"""

import posixpath
import re
import shutil
import sys
from pathlib import Path
from typing import Any

from bs4 import BeautifulSoup
from docutils import nodes
from docutils.utils.math.latex2mathml import tex2mathml
from sphinx.application import Sphinx
from sphinx.writers.html5 import HTML5Translator

sys.path.insert(0, str(Path(__file__).parents[1]))

import fl_lowrank

project = "fl-lowrank"
release = fl_lowrank.__version__
extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.napoleon",
    "sphinx.ext.viewcode",
]
root_doc = "README"
include_patterns = ["*.md", "docs/**", "examples/*/README.md"]
# CONTRIBUTING.md only points to docs/development/contributing.md.
exclude_patterns = [".*", "CONTRIBUTING.md", "docs/**html", "runs"]

myst_enable_extensions = ["dollarmath"]
myst_heading_anchors = 4
smartquotes = False  # would turn the two hyphens of a flag into a dash

default_role = "py:obj"
autodoc_default_options = {"members": True, "show-inheritance": True}
autodoc_member_order = "bysource"
python_maximum_signature_line_length = 80
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"{project} {release}"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_math_renderer = "mathml"
html_copy_source = False
html_show_copyright = False

_INDEX = Path(__file__).with_name("index.md")
_ENTRY = re.compile(r"^(?:## (.+)|- \[(.+?)\]\((.+?)\.\w+\))", re.MULTILINE)
_API_PAGE = re.compile(r"(?<=\]\()[\w./]+\.rst(?=#fl_lowrank\.)")


def add_navigation(app: Sphinx, name: str, source: list[str]) -> None:
    """Append a hidden toctree to the README for each section of the manual's index."""
    if name != "README":
        return
    toctrees = [":hidden:\n\n"]
    for group, title, page in _ENTRY.findall(_INDEX.read_text("utf-8")):
        if group:
            toctrees.append(f":hidden:\n:caption: {group}\n\n")
        else:
            path = posixpath.normpath(f"docs/{page}")
            toctrees[-1] += f"{title.replace('`', '')} <{path}>\n"
    toctrees[0] += "All pages <docs/index>\n"
    source[0] += "".join(f"\n```{{toctree}}\n{tree}```\n" for tree in toctrees)


def link_api_entries(app: Sphinx, name: str, source: list[str]) -> None:
    """Remove the file from links such as ``reference/core.rst#fl_lowrank.TopK``.

    A Git host needs the file, but MyST finds a Python object only by its name alone.
    """
    source[0] = _API_PAGE.sub("", source[0])


def collapse_groups(
    app: Sphinx, page: str, template: str, context: dict[str, Any], doctree: object
) -> None:
    """Fold each group of the sidebar, except the one with the current page."""
    tree = BeautifulSoup(context.get("furo_navigation_tree", ""), "html.parser")
    for caption in tree.select("p.caption"):
        pages = caption.find_next_sibling("ul")
        assert pages is not None
        group = caption.wrap(tree.new_tag("details"))
        caption.name = "summary"
        group.append(pages)
        if pages.select(".current"):
            group["open"] = ""
    context["furo_navigation_tree"] = str(tree)


def copy_home_page(app: Sphinx, error: Exception | None) -> None:
    """Copy the README's page to ``index.html``, which web servers open by default."""
    if error is None and app.config.root_doc == "README":
        shutil.copyfile(app.outdir / "README.html", app.outdir / "index.html")


def write_mathml(writer: HTML5Translator, node: nodes.math | nodes.math_block) -> None:
    """Write a formula as MathML, which browsers show without loading a script."""
    is_block = isinstance(node, nodes.math_block)
    writer.body.append(tex2mathml(node.astext(), as_block=is_block))
    raise nodes.SkipNode


def setup(app: Sphinx) -> None:
    """Register this file's renderer of formulas and its event handlers."""
    app.add_html_math_renderer("mathml", (write_mathml, None), (write_mathml, None))
    app.connect("source-read", add_navigation)
    app.connect("source-read", link_api_entries)
    app.connect("html-page-context", collapse_groups, priority=600)  # after the theme
    app.connect("build-finished", copy_home_page)
