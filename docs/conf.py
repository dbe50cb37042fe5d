"""Sphinx configuration for ``make docs``.

The pages are plain Markdown so that they also render on GitHub. README.md is the home page, and
the sections of docs/README.md become the navigation.
"""

import re
from collections.abc import Iterator
from pathlib import Path

from docutils import nodes
from sphinx.addnodes import download_reference
from sphinx.application import Sphinx
from sphinx.highlighting import PygmentsBridge

project = html_title = "onenth"
extensions = ["myst_parser", "sphinx_copybutton"]
root_doc = "README"
include_patterns = ["*.md", "docs/**.md", "tests/parity/recorded/README.md"]
myst_heading_anchors = 4
nitpicky = True
html_theme = "furo"
html_static_path = html_css_files = ["site.css"]
html_show_copyright = html_show_sourcelink = html_copy_source = html_use_index = False

# In a block with prompts, the copy button takes only the commands. The selector leaves out the
# source pages, whose comments would be mistaken for a root prompt.
copybutton_selector = "div[class*=highlight-] pre"
copybutton_prompt_text = "[$#] "
copybutton_prompt_is_regexp = True
copybutton_line_continuation_character = "\\"
copybutton_here_doc_delimiter = "EOF"

_INDEX = Path(__file__).with_name("README.md")
#: Pygments lexer names, keyed by file extension.
_LEXERS = {".py": "python", ".yaml": "yaml", ".service": "ini"}
#: The source files that the pages link to, relative to the repository root.
_linked_files: set[str] = set()


def _navigation() -> str:
    """Return a hidden toctree per section of docs/README.md, listing the pages it links to."""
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
    """Make links to source files open a page, as on GitHub, instead of starting a download."""
    page = app.env.docname
    for download in list(document.findall(download_reference)):
        path, _ = app.env.relfn2path(download["reftarget"], page)
        _linked_files.add(path)
        address = app.builder.get_relative_uri(page, path)
        download.parent.replace(
            download, nodes.reference("", "", *download.children, refuri=address)
        )


def _source_pages(app: Sphinx) -> Iterator[tuple[str, dict[str, str], str]]:
    """Yield ``(page name, context, template)`` for each linked source file."""
    for path in sorted(_linked_files):
        file = Path(app.srcdir, path)
        lexer = _LEXERS.get(file.suffix, "text")
        code = PygmentsBridge().highlight_block(file.read_text("utf-8"), lexer)
        yield path, {"title": path, "body": f"<h1>{file.name}</h1><p>{path}</p>{code}"}, "page.html"


def setup(app: Sphinx) -> None:
    """Register the hooks that add the navigation and the source pages."""
    app.connect("source-read", _add_navigation)
    # Run before Sphinx's download collector, which has priority 500.
    app.connect("doctree-read", _link_to_source_pages, priority=400)
    app.connect("html-collect-pages", _source_pages)
