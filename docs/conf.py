"""Sphinx's configuration for the site: ``make docs``.

The pages are plain Markdown, so that GitHub shows them, too. README.md is the front page, and the
sections of docs/README.md are the navigation.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING

from docutils import nodes
from sphinx.addnodes import download_reference
from sphinx.highlighting import PygmentsBridge

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sphinx.application import Sphinx

project = html_title = "onenth"
extensions = ["myst_parser"]
root_doc = "README"
include_patterns = ["*.md", "docs/**.md", "tests/parity/recorded/README.md"]
myst_heading_anchors = 4
nitpicky = True
html_theme = "furo"
html_static_path = html_css_files = ["site.css"]
html_show_copyright = html_show_sourcelink = html_copy_source = html_use_index = False

_INDEX = Path(__file__).with_name("README.md")
#: The lexers of Pygments, by the suffix of a source file.
_LEXERS = {".py": "python", ".yaml": "yaml", ".service": "ini"}
#: The source files that the pages link to, relative to the root of the repository.
_linked_files: set[str] = set()


def _navigation() -> str:
    """Return a hidden table of contents for each section of the index, with its links as pages."""
    text = "```{toctree}\n:hidden:\nAll pages </docs/README>\n```\n"
    for section in _INDEX.read_text("utf-8").split("\n## ")[1:]:
        links = re.findall(r"\[([^]]+)\]\(([^)]+)\.md\)", section)
        pages = "".join(f"{title} <docs/{path}>\n" for title, path in links)
        text += f"```{{toctree}}\n:hidden:\n:caption: {section.splitlines()[0]}\n{pages}```\n"
    return text


def _add_navigation(_app: Sphinx, page: str, source: list[str]) -> None:
    if page == root_doc:
        source[0] += f"\n{_navigation()}"


def _link_to_source_pages(app: Sphinx, document: nodes.document) -> None:
    """Let each link to a source file open a page, as on GitHub. Sphinx would offer a download."""
    page = app.env.docname
    for download in list(document.findall(download_reference)):
        path, _ = app.env.relfn2path(download["reftarget"], page)
        _linked_files.add(path)
        address = app.builder.get_relative_uri(page, path)
        download.parent.replace(
            download, nodes.reference("", "", *download.children, refuri=address)
        )


def _source_pages(app: Sphinx) -> Iterator[tuple[str, dict[str, str], str]]:
    """Yield the name, the variables and the template of a page for each linked source file."""
    for path in sorted(_linked_files):
        file = Path(app.srcdir, path)
        lexer = _LEXERS.get(file.suffix, "text")
        code = PygmentsBridge().highlight_block(file.read_text("utf-8"), lexer)
        yield path, {"title": path, "body": f"<h1>{file.name}</h1><p>{path}</p>{code}"}, "page.html"


def setup(app: Sphinx) -> None:
    """Register the hooks. A page that the index lacks is an error."""
    app.connect("source-read", _add_navigation)
    # Sphinx collects the downloads with the priority 500.
    app.connect("doctree-read", _link_to_source_pages, priority=400)
    app.connect("html-collect-pages", _source_pages)
